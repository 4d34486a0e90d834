/* An LD_PRELOAD library that simulates power cuts and disk errors for one process.
 *
 *     cc -O2 -shared -fPIC -o powercut.so powercut.c -ldl -lpthread
 *
 * It intercepts file operations that go through the C library. That covers Rust's standard library,
 * sled, and rustix with its `use-libc` feature. A write that would bypass it (a shared mapping or
 * copy_file_range) aborts the process with exit code 99, so a test cannot pass by accident.
 *
 * POWERCUT_DIR      The directory tree under test. If it is unset, the library does nothing.
 *
 * Power cuts:
 *
 * POWERCUT_SHADOW   A directory in which the library keeps the data that would survive a power cut
 *                   in the worst case. After killing the process, the test replaces POWERCUT_DIR
 *                   with this data and empties the shadow (`faults/power_cut.rs`). If the shadow is
 *                   not empty at startup, the library resumes from it, so a process can also be
 *                   restarted without a power cut. The shadow contains these files:
 *     N             The content and size of file N as of its last fsync or fdatasync.
 *     names         The entries of POWERCUT_DIR as of its last fsync, one per line: "N NAME" for a
 *                   file and "dN NAME" for a directory.
 *     names.N       The entries of directory N, in the same format.
 *     journal       The tracked files and their unsynced ranges (see shadow.h). It lets a power cut
 *                   keep some unsynced data, for example to produce a torn write.
 * POWERCUT_SWALLOW  `fdatasync` or `fsync`. That call then succeeds without syncing, which checks
 *                   that a test can detect a missing sync.
 *
 * sync_file_range, close and rename make nothing durable. With a shadow, the real sync is skipped,
 * because only the shadow matters. As in Linux, a failed sync discards the unsynced data, and a
 * later successful sync does not restore it.
 *
 * Errors:
 *
 * POWERCUT_CONTROL  A file with one rule per line. To change the rules, write a new file and rename
 *                   it. A missing file means no rules. The first matching rule applies to a call.
 *                   The first hit of each rule is appended to CONTROL.met. A rule has this form:
 *     OPERATIONS PATTERN EFFECT... [after=N] [count=N] [chance=PERCENT]
 *         OPERATIONS  A comma-separated list of write, sync, allocate, create, truncate, rename,
 *                     remove and space. `grow` means write,allocate,create. `modify` means every
 *                     operation except space, plus opening a file for writing.
 *         PATTERN     A shell glob for the path relative to POWERCUT_DIR. `*` also matches `/`.
 *         EFFECT      EIO, ENOSPC, EROFS or EDQUOT: the call fails with that error. The first write
 *                     that hits an ENOSPC rule is a short write instead, as on a full disk.
 *                     delay=MS: the call is delayed by MS milliseconds.
 *                     stall: the call blocks until the rules are replaced, as after fsfreeze.
 *                     free=BYTES: with `space`, statvfs reports this much free space.
 *         after       The first N matching calls are not affected.
 *         count       At most N calls are affected.
 *         chance      Each call is affected with this probability.
 *     Example: sync log/[0-9]* EIO count=1
 * POWERCUT_SEED     The random seed for `chance`. The default is 0.
 */
#include "files.h"
#include "rules.h"
#include "shadow.h"
#include <sys/mman.h>
#include <sys/statvfs.h>

static int skip_fsync, skip_fdatasync;

__attribute__((constructor)) static void start(void) {
    find_symbols();
    const char *test_dir = getenv("POWERCUT_DIR"), *shadow_dir = getenv("POWERCUT_SHADOW");
    const char *control_file = getenv("POWERCUT_CONTROL"), *seed = getenv("POWERCUT_SEED");
    const char *skipped = getenv("POWERCUT_SWALLOW");
    if (!test_dir) return;
    if (!realpath(test_dir, dir)) fatal(test_dir);
    if (snprintf(dir_given, PATH_MAX, "%s", test_dir) >= PATH_MAX) fatal(test_dir);
    skip_fsync = skipped && strcmp(skipped, "fsync") == 0;
    skip_fdatasync = skipped && strcmp(skipped, "fdatasync") == 0;
    fault_random = seed ? strtoull(seed, NULL, 10) : 0;
    if (control_file) {
        if (snprintf(control, PATH_MAX, "%s", control_file) >= PATH_MAX) fatal(control_file);
        snprintf(hits_path, sizeof hits_path, "%s.met", control);
    }
    if (shadow_dir) start_shadow(shadow_dir);
}

static int fail_with(int error) {
    errno = error;
    return -1;
}

/* Writes. */

struct target {
    enum kind kind;
    ino_t inode;
    int error, is_short_write;
};

static struct target write_target(int fd) {
    struct stat stat;
    struct target target = {0};
    char path[PATH_MAX];
    find_symbols();
    target.kind = classify_fd(fd, &stat, path);
    if (target.kind != TRACKED_FILE) return target;
    target.inode = stat.st_ino;
    target.error = fault(WRITE, relative(path), &target.is_short_write);
    if (target.error != ENOSPC) target.is_short_write = 0;
    return target;
}

/* Returns the number of bytes to write. The write that fills a disk is a short write. */
static size_t bytes_to_write(const struct target *target, size_t count) {
    return target->is_short_write ? count / 2 : count;
}

static int should_fail(const struct target *target, size_t count) {
    return target->error && !(target->is_short_write && count > 1);
}

/* The write holds the lock, so that a sync in another thread cannot see only part of it. */
static void begin_write(const struct target *target) {
    if (target->kind == TRACKED_FILE) pthread_mutex_lock(&lock);
}

static ssize_t end_write(const struct target *target, off_t offset, ssize_t written) {
    if (target->kind != TRACKED_FILE) return written;
    int error = errno;
    if (written > 0) mark_dirty(target->inode, offset, offset + written);
    pthread_mutex_unlock(&lock);
    errno = error;
    return written;
}

ssize_t pwrite64(int fd, const void *bytes, size_t count, off64_t offset) {
    struct target target = write_target(fd);
    if (should_fail(&target, count)) return fail_with(target.error);
    begin_write(&target);
    return end_write(&target, offset, real_pwrite(fd, bytes, bytes_to_write(&target, count), offset));
}

ssize_t pwrite(int fd, const void *bytes, size_t count, off_t offset) {
    return pwrite64(fd, bytes, count, offset);
}

ssize_t write(int fd, const void *bytes, size_t count) {
    struct target target = write_target(fd);
    if (should_fail(&target, count)) return fail_with(target.error);
    begin_write(&target);
    ssize_t written = real_write(fd, bytes, bytes_to_write(&target, count));
    off_t offset = target.kind == TRACKED_FILE ? lseek(fd, 0, SEEK_CUR) - written : 0;
    return end_write(&target, offset, written);
}

ssize_t pwritev64(int fd, const struct iovec *parts, int count, off64_t offset) {
    struct target target = write_target(fd);
    if (target.error) return fail_with(target.error);
    begin_write(&target);
    return end_write(&target, offset, real_pwritev(fd, parts, count, offset));
}

ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t offset) {
    return pwritev64(fd, parts, count, offset);
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    struct target target = write_target(fd);
    if (target.error) return fail_with(target.error);
    begin_write(&target);
    ssize_t written = real_writev(fd, parts, count);
    off_t offset = target.kind == TRACKED_FILE ? lseek(fd, 0, SEEK_CUR) - written : 0;
    return end_write(&target, offset, written);
}

/* Syncs. */

static int sync_file(int fd, int (*real)(int), int skipped) {
    struct stat stat;
    char path[PATH_MAX];
    enum kind kind = classify_fd(fd, &stat, path);
    if (kind == OTHER) return real(fd);
    int error = fault(SYNC, relative(path), NULL);
    if (skipped && !error) return 0;
    if (journal < 0) return error ? fail_with(error) : real(fd);
    pthread_mutex_lock(&lock);
    if (kind == TRACKED_DIRECTORY) {
        if (!error) persist_entries(path);
    } else if (error) {
        discard_unsynced(file_number(stat.st_ino));
    } else if (fstat(fd, &stat) == 0) {
        persist_file(file_number(stat.st_ino), fd, stat.st_size);
    }
    pthread_mutex_unlock(&lock);
    return error ? fail_with(error) : 0;
}

int fsync(int fd) {
    find_symbols();
    return sync_file(fd, real_fsync, skip_fsync);
}

int fdatasync(int fd) {
    find_symbols();
    return sync_file(fd, real_fdatasync, skip_fdatasync);
}

/* File sizes. */

int ftruncate64(int fd, off64_t size) {
    struct stat stat;
    char path[PATH_MAX];
    find_symbols();
    if (classify_fd(fd, &stat, path) != TRACKED_FILE) return real_ftruncate(fd, size);
    int error = fault(TRUNCATE, relative(path), NULL);
    if (error) return fail_with(error);
    pthread_mutex_lock(&lock);
    int result = real_ftruncate(fd, size);
    /* If the file grows again, the truncated range reads as zeros, so it counts as modified. */
    if (result == 0) mark_dirty(stat.st_ino, size, stat.st_size);
    pthread_mutex_unlock(&lock);
    return result;
}

int ftruncate(int fd, off_t size) { return ftruncate64(fd, size); }

int fallocate64(int fd, int mode, off64_t offset, off64_t bytes) {
    struct stat stat;
    char path[PATH_MAX];
    find_symbols();
    if (classify_fd(fd, &stat, path) != TRACKED_FILE) return real_fallocate(fd, mode, offset, bytes);
    int error = fault(ALLOCATE, relative(path), NULL);
    if (error) return fail_with(error);
    pthread_mutex_lock(&lock);
    int result = real_fallocate(fd, mode, offset, bytes);
    if (result == 0 && mode != 0) mark_dirty(stat.st_ino, offset, offset + bytes);
    pthread_mutex_unlock(&lock);
    return result;
}

int fallocate(int fd, int mode, off_t offset, off_t bytes) {
    return fallocate64(fd, mode, offset, bytes);
}

/* Directory entries. */

static int open_at(int at, const char *path, int flags, mode_t mode) {
    find_symbols();
    /* Only directory walks use paths relative to a descriptor, and they do not write. */
    const char *name = at == AT_FDCWD || path[0] == '/' ? relative(path) : NULL;
    if (!name || (flags & O_ACCMODE) == O_RDONLY) return real_openat(at, path, flags, mode);
    struct stat stat;
    int is_new = lstat(path, &stat) != 0;
    int error = fault(is_new && (flags & O_CREAT) ? CREATE : OPEN, name, NULL);
    if (error) return fail_with(error);
    pthread_mutex_lock(&lock);
    int fd = real_openat(at, path, flags, mode);
    if (fd >= 0 && !is_new && (flags & O_TRUNC)) mark_dirty(stat.st_ino, 0, stat.st_size);
    pthread_mutex_unlock(&lock);
    return fd;
}

static mode_t open_mode(int flags, va_list arguments) {
    return flags & (O_CREAT | O_TMPFILE) ? va_arg(arguments, mode_t) : 0;
}

#define OPEN_BODY(at)                            \
    va_list arguments;                           \
    va_start(arguments, flags);                  \
    mode_t mode = open_mode(flags, arguments);     \
    va_end(arguments);                           \
    return open_at(at, path, flags, mode)

int open64(const char *path, int flags, ...) { OPEN_BODY(AT_FDCWD); }
int open(const char *path, int flags, ...) { OPEN_BODY(AT_FDCWD); }
int openat64(int at, const char *path, int flags, ...) { OPEN_BODY(at); }
int openat(int at, const char *path, int flags, ...) { OPEN_BODY(at); }

/* Returns the inode of a tracked file that has no other hard link, or 0. */
static ino_t inode_of_last_link(const char *path) {
    struct stat stat;
    if (!relative(path) || lstat(path, &stat) != 0) return 0;
    return S_ISDIR(stat.st_mode) || stat.st_nlink == 1 ? stat.st_ino : 0;
}

/* Records the removal, because the inode may be reused for another file. Releases the lock. */
static int finish_removal(int result, ino_t inode) {
    if (result == 0 && inode && journal >= 0) mark_removed(inode);
    pthread_mutex_unlock(&lock);
    return result;
}

int rename(const char *from, const char *to) {
    find_symbols();
    int error = path_fault(RENAME, to);
    if (error) return fail_with(error);
    pthread_mutex_lock(&lock);
    ino_t replaced = inode_of_last_link(to);
    return finish_removal(real_rename(from, to), replaced);
}

int unlink(const char *path) {
    find_symbols();
    int error = path_fault(REMOVE, path);
    if (error) return fail_with(error);
    pthread_mutex_lock(&lock);
    ino_t inode = inode_of_last_link(path);
    return finish_removal(real_unlink(path), inode);
}

int rmdir(const char *path) {
    find_symbols();
    int error = path_fault(REMOVE, path);
    if (error) return fail_with(error);
    pthread_mutex_lock(&lock);
    ino_t inode = inode_of_last_link(path);
    return finish_removal(real_rmdir(path), inode);
}

/* Rust's `remove_dir_all` uses this call. */
int unlinkat(int at, const char *name, int flags) {
    char path[PATH_MAX];
    struct stat stat;
    find_symbols();
    enum kind kind = at == AT_FDCWD ? OTHER : classify_fd(at, &stat, path);
    size_t length = kind == TRACKED_DIRECTORY ? strlen(path) : 0;
    if (length == 0 || length + strlen(name) + 2 > PATH_MAX) return real_unlinkat(at, name, flags);
    path[length] = '/';
    strcpy(path + length + 1, name);
    int error = path_fault(REMOVE, path);
    if (error) return fail_with(error);
    pthread_mutex_lock(&lock);
    ino_t inode = inode_of_last_link(path);
    return finish_removal(real_unlinkat(at, name, flags), inode);
}

int mkdir(const char *path, mode_t mode) {
    find_symbols();
    int error = path_fault(CREATE, path);
    return error ? fail_with(error) : real_mkdir(path, mode);
}

/* Free space. */

static int override_free_space(const char *name, int result, struct statvfs *out) {
    if (result != 0 || !name || !control[0]) return result;
    pthread_mutex_lock(&lock);
    struct rule *rule = match_rule(SPACE, name);
    if (rule && rule->free_bytes >= 0)
        out->f_bavail = out->f_bfree = rule->free_bytes / out->f_frsize;
    pthread_mutex_unlock(&lock);
    return result;
}

int statvfs64(const char *path, struct statvfs64 *out) {
    find_symbols();
    struct statvfs *same = (struct statvfs *)out;
    return override_free_space(relative(path), real_statvfs(path, same), same);
}

int statvfs(const char *path, struct statvfs *out) {
    return statvfs64(path, (struct statvfs64 *)out);
}

int fstatvfs64(int fd, struct statvfs64 *out) {
    struct stat stat;
    char path[PATH_MAX];
    find_symbols();
    const char *name = classify_fd(fd, &stat, path) == OTHER ? NULL : relative(path);
    struct statvfs *same = (struct statvfs *)out;
    return override_free_space(name, real_fstatvfs(fd, same), same);
}

int fstatvfs(int fd, struct statvfs *out) { return fstatvfs64(fd, (struct statvfs64 *)out); }

/* Calls that would bypass the write tracking. They abort the process. */

static int is_tracked(int fd) {
    struct stat stat;
    char path[PATH_MAX];
    return journal >= 0 && classify_fd(fd, &stat, path) == TRACKED_FILE;
}

void *mmap64(void *at, size_t bytes, int protection, int flags, int fd, off64_t offset) {
    find_symbols();
    if ((protection & PROT_WRITE) && (flags & MAP_SHARED) && !(flags & MAP_ANONYMOUS) && is_tracked(fd))
        fatal("cannot track writes through a shared mapping");
    return real_mmap(at, bytes, protection, flags, fd, offset);
}

void *mmap(void *at, size_t bytes, int protection, int flags, int fd, off_t offset) {
    return mmap64(at, bytes, protection, flags, fd, offset);
}

ssize_t copy_file_range(int in, off64_t *in_at, int out, off64_t *out_at, size_t bytes,
                        unsigned flags) {
    find_symbols();
    if (is_tracked(out)) fatal("cannot track writes by copy_file_range");
    return real_copy_file_range(in, in_at, out, out_at, bytes, flags);
}
