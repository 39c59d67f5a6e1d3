/* Records the file operations of all threads below one directory, and makes one of them fail. For LD_PRELOAD. */
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { CREATE, MKDIR, LINK, RENAME, REMOVE, WRITE, TRUNCATE, SYNC, FAILED_SYNC, READ }; /* as in disk.py */
enum { ONCE, LASTING, SHORT, SHORT_THEN_ONCE };                                         /* as in recorder.py */

static pthread_mutex_t lock = PTHREAD_RECURSIVE_MUTEX_INITIALIZER_NP; /* makes an operation and its record one step */
static char root[PATH_MAX];
static volatile int watching;
volatile long holding;
static long fail_at, fail_errno, fail_how;
char *trace;
long trace_bytes, operations, calls, failures;

void watch(const char *directory, long at, long error, long how) {
    pthread_mutex_lock(&lock);
    holding = 0;
    if ((watching = directory != NULL)) {
        strcpy(root, directory);
        trace_bytes = operations = calls = failures = 0;
        fail_at = at, fail_errno = error, fail_how = how;
    }
    pthread_mutex_unlock(&lock);
}

static int ends_with(const char *text, const char *end) {
    return strlen(text) >= strlen(end) && !strcmp(text + strlen(text) - strlen(end), end);
}

/* Put the full path of `name` in `at`, or of `at` itself, into `path`. Return whether it is watched. */
static int resolve(int at, const char *name, char *path) {
    long length = 0;
    if (!watching) return 0;
    if (!name || *name != '/') {
        char link[32];
        sprintf(link, "/proc/self/fd/%d", at);
        if ((length = readlink(link, path, PATH_MAX / 2)) < 0) return 0;
        if (name) path[length++] = '/';
    }
    snprintf(path + length, PATH_MAX - length, "%s", name ? name : "");
    return !strncmp(path, root, strlen(root)) && !ends_with(path, " (deleted)") && !ends_with(path, "/LOCK") &&
           !ends_with(path, "/LOG") && !ends_with(path, "/LOG.old");
}

static void record(int kind, const char *path, long offset, const void *data, long size) {
    int64_t head[] = {kind, offset, strlen(path) - strlen(root), size};
    if (!watching) return;
    trace = realloc(trace, (trace_bytes + sizeof head + head[2] + size) | 0xfffff);
    char *end = mempcpy(mempcpy(trace + trace_bytes, head, sizeof head), path + strlen(root), head[2]);
    trace_bytes = (char *)mempcpy(end, data, size) - trace;
    operations++;
}

/* Take the lock, and return whether this call must fail. A short write gets a smaller `size` instead. */
static int begin(int kind, size_t *size) {
    pthread_mutex_lock(&lock);
    if (++calls < fail_at || !fail_at) return 0;
    if (fail_errno == ENOSPC && (kind == READ || kind == REMOVE || kind == TRUNCATE)) return 0;
    if (fail_how >= SHORT && !failures) {
        if (kind == WRITE && *size > 1) *size /= 2, failures++;
        return 0;
    }
    if (fail_how != LASTING && failures > (fail_how == SHORT_THEN_ONCE)) return 0;
    failures++;
    errno = fail_errno;
    return 1;
}

static long end(long result, int kind, const char *path, long offset, const void *data, long size) {
    int error = errno;
    if (result >= 0 && kind != READ) record(kind, path, offset, data, size);
    if (result < 0 && kind == SYNC) record(FAILED_SYNC, path, 0, "", 0);
    pthread_mutex_unlock(&lock);
    errno = error;
    return result;
}

/* Keep LevelDB's thread from writing a table for now, but not for ever: another thread may be waiting for it. */
static void wait_while_held(const char *name, int flags) {
    if (flags & O_CREAT && ends_with(name, ".ldb") && syscall(SYS_gettid) != getpid())
        for (int i = 0; holding && i < 500; i++) usleep(1000);
}

#define PLAIN(kind, at, name, offset, ...) \
    char path[PATH_MAX]; \
    if (!resolve(at, name, path)) return syscall(__VA_ARGS__); \
    return end(begin(kind, NULL) ? -1 : syscall(__VA_ARGS__), kind, path, offset, "", 0)
#define TWO_NAMES(kind, ...) \
    char path[PATH_MAX], source[PATH_MAX]; \
    if (!resolve(to_at, to, path) || !resolve(from_at, from, source)) return syscall(__VA_ARGS__); \
    const char *data = source + strlen(root); \
    return end(begin(kind, NULL) ? -1 : syscall(__VA_ARGS__), kind, path, 0, data, strlen(data))
#define WRITING(offset, ...) \
    char path[PATH_MAX]; \
    if (!resolve(fd, NULL, path)) return syscall(__VA_ARGS__); \
    long written = begin(WRITE, &size) ? -1 : syscall(__VA_ARGS__); \
    return end(written, WRITE, path, offset, data, written)
#define OPENING(at) \
    va_list rest; \
    va_start(rest, flags); \
    int mode = va_arg(rest, int); \
    va_end(rest); \
    wait_while_held(name, flags); \
    PLAIN((flags & O_CREAT ? CREATE : READ), at, name, !!(flags & O_TRUNC), SYS_openat, at, name, flags, mode)

int open(const char *name, int flags, ...) { OPENING(AT_FDCWD); }
int open64(const char *name, int flags, ...) { OPENING(AT_FDCWD); }
int openat64(int at, const char *name, int flags, ...) { OPENING(at); }
int mkdir(const char *name, mode_t mode) { PLAIN(MKDIR, AT_FDCWD, name, 0, SYS_mkdirat, AT_FDCWD, name, mode); }
int unlinkat(int at, const char *name, int flags) { PLAIN(REMOVE, at, name, 0, SYS_unlinkat, at, name, flags); }
int unlink(const char *name) { return unlinkat(AT_FDCWD, name, 0); }
int rmdir(const char *name) { return unlinkat(AT_FDCWD, name, AT_REMOVEDIR); }
int renameat(int from_at, const char *from, int to_at, const char *to) {
    TWO_NAMES(RENAME, SYS_renameat2, from_at, from, to_at, to, 0);
}
int rename(const char *from, const char *to) { return renameat(AT_FDCWD, from, AT_FDCWD, to); }
int linkat(int from_at, const char *from, int to_at, const char *to, int flags) {
    TWO_NAMES(LINK, SYS_linkat, from_at, from, to_at, to, flags);
}
int link(const char *from, const char *to) { return linkat(AT_FDCWD, from, AT_FDCWD, to, 0); }
ssize_t write(int fd, const void *data, size_t size) {
    WRITING(lseek(fd, 0, SEEK_CUR) - written, SYS_write, fd, data, size);
}
ssize_t pwrite64(int fd, const void *data, size_t size, off64_t at) { WRITING(at, SYS_pwrite64, fd, data, size, at); }
int ftruncate64(int fd, off64_t size) { PLAIN(TRUNCATE, fd, NULL, size, SYS_ftruncate, fd, size); }
int truncate64(const char *name, off64_t size) { PLAIN(TRUNCATE, AT_FDCWD, name, size, SYS_truncate, name, size); }
ssize_t read(int fd, void *data, size_t size) { PLAIN(READ, fd, NULL, 0, SYS_read, fd, data, size); }
ssize_t pread(int fd, void *data, size_t size, off_t at) { PLAIN(READ, fd, NULL, 0, SYS_pread64, fd, data, size, at); }
ssize_t pread64(int fd, void *data, size_t size, off64_t at) { return pread(fd, data, size, at); }

/* The model decides what is durable, so a call without effect stands in for the real sync. */
static int record_sync(int fd) { PLAIN(SYNC, fd, NULL, 0, SYS_fadvise64, fd, 0L, 0L, POSIX_FADV_NORMAL); }
int fsync(int fd) {
    pthread_mutex_lock(&lock); /* or LevelDB's thread could remove the file after its name was looked up */
    int result = record_sync(fd);
    pthread_mutex_unlock(&lock);
    return result;
}
int fdatasync(int fd) { return fsync(fd); }

/* Without these, Python copies files by `read` and `write`. */
ssize_t sendfile64() { return errno = ENOSYS, -1; }
ssize_t copy_file_range(int a, off64_t *b, int c, off64_t *d, size_t e, unsigned f) { return errno = ENOSYS, -1; }
