/* Loaded with LD_PRELOAD. Before each fsync, it sends the descriptor to sync_monitor.py, and waits until the monitor
   closes the connection. Unlike a patch of `os.fsync`, this also sees the fsyncs of RocksDB. */
#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>

static void ask_monitor(int descriptor) {
    struct sockaddr_un address = {.sun_family = AF_UNIX, .sun_path = "\0" MONITOR_NAME};
    socklen_t length = sizeof address.sun_family + 1 + strlen(MONITOR_NAME);
    int connection = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0);
    if (connect(connection, (struct sockaddr *)&address, length) == 0) {
        int message[] = {getpid(), descriptor};
        send(connection, message, sizeof message, MSG_NOSIGNAL);
        while (read(connection, message, sizeof message) < 0 && errno == EINTR) {
        }
    }
    close(connection);
}

int fsync(int descriptor) {
    ask_monitor(descriptor);
    return syscall(SYS_fsync, descriptor);
}

int fdatasync(int descriptor) {
    ask_monitor(descriptor);
    return syscall(SYS_fdatasync, descriptor);
}
