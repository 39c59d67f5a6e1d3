/* Makes calls fail with EIO. These files in the directory BAD_DISK say which calls:
 *
 *   file, offset   a link to a file, and a file whose size is the offset of the byte that cannot be read
 *   once           only the next read of that byte fails
 *   write, sync    every write to a table, or every sync of a table, fails
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define CALL(fails, name, ...) \
    ((fails) ? (errno = EIO, -1) : ((__typeof__(&name))dlsym(RTLD_NEXT, #name))(__VA_ARGS__))

static int exists(const char *path, struct stat *status) {
    int saved = errno, result = !stat(path, status);
    errno = saved;
    return result;
}

static int read_fails(int fd, size_t count, off_t offset) {
    struct stat file, bad, at;
    if (!exists(BAD_DISK "/file", &bad) || !exists(BAD_DISK "/offset", &at) || fstat(fd, &file)) return 0;
    if (file.st_ino != bad.st_ino || file.st_dev != bad.st_dev) return 0;
    if (offset < 0) offset = lseek(fd, 0, SEEK_CUR);
    if (at.st_size < offset || at.st_size >= offset + (off_t)count) return 0;
    if (exists(BAD_DISK "/once", &at)) unlink(BAD_DISK "/offset");
    return 1;
}

static int table_fails(int fd, const char *flag) {
    struct stat status;
    char link[32], path[4096] = "";
    if (!exists(flag, &status)) return 0;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, ".ldb");
}

ssize_t read(int fd, void *data, size_t count) { return CALL(read_fails(fd, count, -1), read, fd, data, count); }
ssize_t pread64(int fd, void *data, size_t count, off64_t offset) {
    return CALL(read_fails(fd, count, offset), pread64, fd, data, count, offset);
}
ssize_t pread(int fd, void *data, size_t count, off_t offset) { return pread64(fd, data, count, offset); }
ssize_t write(int fd, const void *data, size_t count) {
    return CALL(table_fails(fd, BAD_DISK "/write"), write, fd, data, count);
}
int fsync(int fd) { return CALL(table_fails(fd, BAD_DISK "/sync"), fsync, fd); }
int fdatasync(int fd) { return CALL(table_fails(fd, BAD_DISK "/sync"), fdatasync, fd); }
