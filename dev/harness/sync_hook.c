/* Loaded with LD_PRELOAD. Before each fsync, it sends the descriptor to sync_monitor.py, and waits until the monitor
   closes the connection. Unlike a patch of `os.fsync`, this also sees the fsyncs of RocksDB. */
#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>

/* Null in a program other than Python. */
extern int PyGILState_Check(void) __attribute__((weak));

static __thread int thread_marks;

/* Sets the number that is reported with each fsync of the calling thread. A test calls this through ctypes. */
void set_thread_marks(int marks) {
    thread_marks = marks;
}

int get_thread_marks(void) {
    return thread_marks;
}

static void ask_monitor(int descriptor) {
    struct sockaddr_un address = {.sun_family = AF_UNIX, .sun_path = "\0" MONITOR_NAME};
    socklen_t length = sizeof address.sun_family + 1 + strlen(MONITOR_NAME);
    int connection = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0);
    if (connect(connection, (struct sockaddr *)&address, length) == 0) {
        int message[] = {getpid(), descriptor, PyGILState_Check && PyGILState_Check(), thread_marks};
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
