/* Loaded with LD_PRELOAD. Sets the wall clock of a process back by AGE_S seconds. The times of files stay real.

   libfaketime 0.9.10 cannot replace this, because it also changes waits on the monotonic clock. `time.sleep` then
   fails with EINVAL, and threads spin while they wait for Python's interpreter lock. */
#define _GNU_SOURCE
#include <pthread.h>
#include <semaphore.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

/* The monotonic clock counts from the boot, so a deadline after the year 2001 belongs to the wall clock. */
static constexpr time_t FIRST_WALL_TIME = 1'000'000'000;

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) {
        now->tv_sec -= AGE_S;
    }
    return result;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
    int result = syscall(SYS_gettimeofday, now, zone);
    now->tv_sec -= AGE_S;
    return result;
}

time_t time(time_t *copy) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (copy != nullptr) {
        *copy = now.tv_sec;
    }
    return now.tv_sec;
}

/* The kernel compares a deadline with the real clock. */
static struct timespec to_real_time(const struct timespec *deadline) {
    return (struct timespec){.tv_sec = deadline->tv_sec + AGE_S, .tv_nsec = deadline->tv_nsec};
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    if (deadline->tv_sec < FIRST_WALL_TIME) {
        return pthread_cond_clockwait(condition, mutex, CLOCK_MONOTONIC, deadline);
    }
    struct timespec real_deadline = to_real_time(deadline);
    return pthread_cond_clockwait(condition, mutex, CLOCK_REALTIME, &real_deadline);
}

int sem_timedwait(sem_t *semaphore, const struct timespec *deadline) {
    struct timespec real_deadline = to_real_time(deadline);
    return sem_clockwait(semaphore, CLOCK_REALTIME, &real_deadline);
}
