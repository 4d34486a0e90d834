/* Maintains the shadow directory: the data that would survive a power cut. powercut.c documents its
 * layout. Callers of these functions hold the lock. */
#pragma once
#include "files.h"

/* Far more files than any run creates. The process aborts if the limit is reached. */
#define MAX_FILES 65536

struct range {
    off_t start, end;
};

/* A tracked file or directory. A file that reuses an old inode gets a new number. */
struct file {
    ino_t inode;
    int live;
    struct range *dirty;
    size_t dirty_count, dirty_capacity;
};

/* A journal record is 32 bytes in native byte order (little-endian on supported machines). */
enum event { CREATED = 1, REMOVED = 2, DIRTY = 3, CLEAN = 4 };
struct record {
    uint64_t event, number, start, end;
};

static char shadow[PATH_MAX];
static struct file files[MAX_FILES];
static size_t file_count;
static int journal = -1;

static void shadow_path(char *out, const char *name, size_t number) {
    if (snprintf(out, PATH_MAX, "%s/%s%zu", shadow, name, number) >= PATH_MAX) fatal("path");
}

static void append_record(enum event event, size_t number, uint64_t start, uint64_t end) {
    struct record record = {event, number, start, end};
    if (real_write(journal, &record, sizeof record) != sizeof record) fatal("journal");
}

static size_t add_file(ino_t inode) {
    if (file_count == MAX_FILES) fatal("too many files");
    files[file_count] = (struct file){.inode = inode, .live = 1};
    return file_count++;
}

/* Returns the number of the file with this inode, and starts tracking the file if it is new. */
static size_t file_number(ino_t inode) {
    for (size_t i = 0; i < file_count; i++)
        if (files[i].live && files[i].inode == inode) return i;
    append_record(CREATED, file_count, inode, 0);
    return add_file(inode);
}

static void mark_removed(ino_t inode) {
    for (size_t i = 0; i < file_count; i++) {
        if (!files[i].live || files[i].inode != inode) continue;
        files[i].live = 0;
        append_record(REMOVED, i, 0, 0);
    }
}

static void add_dirty(size_t number, off_t start, off_t end) {
    struct file *file = &files[number];
    if (file->dirty_count == file->dirty_capacity) {
        file->dirty_capacity = file->dirty_capacity ? 2 * file->dirty_capacity : 16;
        file->dirty = realloc(file->dirty, file->dirty_capacity * sizeof *file->dirty);
        if (!file->dirty) fatal("realloc");
    }
    file->dirty[file->dirty_count++] = (struct range){start, end};
}

static void mark_dirty(ino_t inode, off_t start, off_t end) {
    if (journal < 0 || start >= end) return;
    size_t number = file_number(inode);
    add_dirty(number, start, end);
    append_record(DIRTY, number, start, end);
}

static void copy_range(int from, int to, off_t start, off_t end) {
    char buffer[1 << 16];
    while (start < end) {
        size_t want = end - start < (off_t)sizeof buffer ? (size_t)(end - start) : sizeof buffer;
        ssize_t got = pread(from, buffer, want, start);
        if (got < 0) fatal("pread");
        if (got == 0) return;
        if (real_pwrite(to, buffer, got, start) != got) fatal("pwrite");
        start += got;
    }
}

/* Copies the file's unsynced ranges and its size to the shadow, which makes them durable. */
static void persist_file(size_t number, int from, off_t size) {
    char path[PATH_MAX];
    struct file *file = &files[number];
    shadow_path(path, "", number);
    int to = real_openat(AT_FDCWD, path, O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
    if (to < 0) fatal(path);
    /* Reopen the file, because the synced descriptor may be write-only. */
    snprintf(path, sizeof path, "/proc/self/fd/%d", from);
    from = real_openat(AT_FDCWD, path, O_RDONLY | O_CLOEXEC);
    if (from < 0) fatal(path);
    for (size_t i = 0; i < file->dirty_count; i++)
        copy_range(from, to, file->dirty[i].start, file->dirty[i].end);
    if (real_ftruncate(to, size) != 0) fatal("ftruncate");
    close(from);
    close(to);
    file->dirty_count = 0;
    append_record(CLEAN, number, 0, 0);
}

/* Handles a failed sync. Linux discards the dirty pages, so a later sync does not write them. The
 * data becomes durable only if it is written again. */
static void discard_unsynced(size_t number) {
    files[number].dirty_count = 0;
    append_record(CLEAN, number, 0, 0);
}

/* Records the directory's current entries as durable. */
static void persist_entries(const char *path) {
    char names[PATH_MAX], next[PATH_MAX];
    struct stat stat;
    if (lstat(path, &stat) != 0) return;
    if (strcmp(path, dir) == 0) {
        if (snprintf(names, PATH_MAX, "%s/names", shadow) >= PATH_MAX) fatal("path");
    } else {
        shadow_path(names, "names.", file_number(stat.st_ino));
    }
    if (snprintf(next, PATH_MAX, "%s/next", shadow) >= PATH_MAX) fatal("path");
    int fd = real_openat(AT_FDCWD, next, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
    FILE *list = fd < 0 ? NULL : fdopen(fd, "w");
    DIR *entries = opendir(path);
    if (!list || !entries) fatal(path);
    for (struct dirent *entry; (entry = readdir(entries));) {
        if (strcmp(entry->d_name, ".") == 0 || strcmp(entry->d_name, "..") == 0) continue;
        if (fstatat(dirfd(entries), entry->d_name, &stat, AT_SYMLINK_NOFOLLOW) != 0) continue;
        if (!S_ISREG(stat.st_mode) && !S_ISDIR(stat.st_mode)) continue;
        const char *mark = S_ISDIR(stat.st_mode) ? "d" : "";
        fprintf(list, "%s%zu %s\n", mark, file_number(stat.st_ino), entry->d_name);
    }
    closedir(entries);
    if (fclose(list) != 0 || real_rename(next, names) != 0) fatal(names);
}

/* Records everything in the directory tree as durable. */
static void persist_tree(const char *path) {
    DIR *entries = opendir(path);
    if (!entries) fatal(path);
    for (struct dirent *entry; (entry = readdir(entries));) {
        char child[PATH_MAX];
        struct stat stat;
        if (strcmp(entry->d_name, ".") == 0 || strcmp(entry->d_name, "..") == 0) continue;
        if (snprintf(child, PATH_MAX, "%s/%s", path, entry->d_name) >= PATH_MAX) fatal("path");
        if (lstat(child, &stat) != 0) fatal(child);
        if (S_ISDIR(stat.st_mode)) persist_tree(child);
        if (!S_ISREG(stat.st_mode)) continue;
        int fd = real_openat(AT_FDCWD, child, O_RDONLY | O_NOFOLLOW | O_CLOEXEC);
        if (fd < 0) fatal(child);
        size_t number = file_number(stat.st_ino);
        /* Preallocated files are mostly holes. */
        for (off_t end, start = 0; (start = lseek(fd, start, SEEK_DATA)) >= 0; start = end) {
            end = lseek(fd, start, SEEK_HOLE);
            if (end < 0) fatal(child);
            add_dirty(number, start, end);
        }
        persist_file(number, fd, stat.st_size);
        close(fd);
    }
    closedir(entries);
    persist_entries(path);
}

/* Replays the journal of an earlier process that was restarted without a power cut. */
static void resume(void) {
    struct record record;
    ssize_t got;
    while ((got = read(journal, &record, sizeof record)) == sizeof record) {
        switch (record.event) {
        case CREATED:
            if (record.number != file_count) fatal("journal");
            add_file(record.start);
            break;
        case REMOVED: files[record.number].live = 0; break;
        case DIRTY: add_dirty(record.number, record.start, record.end); break;
        case CLEAN: files[record.number].dirty_count = 0; break;
        default: fatal("journal");
        }
    }
    /* The last record may be incomplete if the process was killed while writing it. */
    off_t end = lseek(journal, 0, SEEK_CUR) - (got > 0 ? got : 0);
    if (got < 0 || real_ftruncate(journal, end) != 0) fatal("journal");
}

static void start_shadow(const char *shadow_dir) {
    char path[PATH_MAX];
    if (!realpath(shadow_dir, shadow)) fatal(shadow_dir);
    if (snprintf(path, PATH_MAX, "%s/journal", shadow) >= PATH_MAX) fatal("path");
    int is_fresh = access(path, F_OK) != 0;
    journal = real_openat(AT_FDCWD, path, O_RDWR | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    if (journal < 0) fatal(path);
    /* Files that exist at startup have survived the last power cut, so they are durable. */
    if (is_fresh) persist_tree(dir);
    else resume();
}
