/* Parses the control file and matches calls against its rules. powercut.c documents the format. */
#pragma once
#include "files.h"
#include <fnmatch.h>

#define MAX_RULES 32
#define MAX_PATTERN_BYTES 256

enum operation {
    WRITE = 1,
    SYNC = 2,
    ALLOCATE = 4,
    CREATE = 8,
    OPEN = 16,
    TRUNCATE = 32,
    RENAME = 64,
    REMOVE = 128,
    SPACE = 256,
};

struct rule {
    char text[MAX_PATTERN_BYTES + 128];
    unsigned operations;
    char pattern[MAX_PATTERN_BYTES];
    int error;
    long delay_ms;
    int stalls;
    long long free_bytes;
    long after, count, chance;
    long hits;
};

static struct rule rules[MAX_RULES];
static int rule_count;
/* Increases each time the control file is read. */
static long rules_version;
static char control[PATH_MAX], hits_path[PATH_MAX + 8];
static struct stat control_seen;
static uint64_t fault_random;

static uint64_t next_random(void) {
    uint64_t z = (fault_random += 0x9e3779b97f4a7c15u);
    z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9u;
    z = (z ^ (z >> 27)) * 0x94d049bb133111ebu;
    return z ^ (z >> 31);
}

static unsigned parse_operations(char *words) {
    static const struct { const char *word; unsigned operations; } known[] = {
        {"write", WRITE}, {"sync", SYNC}, {"allocate", ALLOCATE}, {"create", CREATE},
        {"truncate", TRUNCATE}, {"rename", RENAME}, {"remove", REMOVE}, {"space", SPACE},
        /* `grow` covers the calls that use space. `modify` covers those that fail on a read-only
         * disk. */
        {"grow", WRITE | ALLOCATE | CREATE},
        {"modify", WRITE | SYNC | ALLOCATE | CREATE | OPEN | TRUNCATE | RENAME | REMOVE},
    };
    unsigned operations = 0;
    for (char *rest, *word = strtok_r(words, ",", &rest); word; word = strtok_r(NULL, ",", &rest)) {
        size_t i = 0;
        while (i < sizeof known / sizeof *known && strcmp(known[i].word, word) != 0) i++;
        if (i == sizeof known / sizeof *known) fatal(word);
        operations |= known[i].operations;
    }
    return operations;
}

static void parse_effect(struct rule *rule, const char *word) {
    static const struct { const char *word; int error; } errors[] = {
        {"EIO", EIO}, {"ENOSPC", ENOSPC}, {"EROFS", EROFS}, {"EDQUOT", EDQUOT},
    };
    long long value;
    if (sscanf(word, "delay=%lld", &value) == 1) rule->delay_ms = value;
    else if (strcmp(word, "stall") == 0) rule->stalls = 1;
    else if (sscanf(word, "free=%lld", &value) == 1) rule->free_bytes = value;
    else if (sscanf(word, "after=%lld", &value) == 1) rule->after = value;
    else if (sscanf(word, "count=%lld", &value) == 1) rule->count = value;
    else if (sscanf(word, "chance=%lld", &value) == 1) rule->chance = value;
    else {
        size_t i = 0;
        while (i < sizeof errors / sizeof *errors && strcmp(errors[i].word, word) != 0) i++;
        if (i == sizeof errors / sizeof *errors) fatal(word);
        rule->error = errors[i].error;
    }
}

static void parse_rule(char *line) {
    line[strcspn(line, "\n")] = 0;
    if (!line[0] || line[0] == '#') return;
    if (rule_count == MAX_RULES) fatal("too many rules");
    struct rule *rule = &rules[rule_count++];
    *rule = (struct rule){.free_bytes = -1, .count = LONG_MAX, .chance = 100};
    snprintf(rule->text, sizeof rule->text, "%s", line);
    char *rest, *operations = strtok_r(line, " ", &rest), *pattern = strtok_r(NULL, " ", &rest);
    if (!pattern || strlen(pattern) >= sizeof rule->pattern) fatal(rule->text);
    rule->operations = parse_operations(operations);
    strcpy(rule->pattern, pattern);
    for (char *word; (word = strtok_r(NULL, " ", &rest));) parse_effect(rule, word);
}

/* Reloads the control file if it has been replaced. Writers replace it with a rename, so a partial
 * file is never read. */
static void refresh_rules(void) {
    struct stat now;
    if (!control[0]) return;
    if (stat(control, &now) != 0) now = (struct stat){0};
    if (now.st_ino == control_seen.st_ino && now.st_size == control_seen.st_size
        && now.st_mtim.tv_sec == control_seen.st_mtim.tv_sec
        && now.st_mtim.tv_nsec == control_seen.st_mtim.tv_nsec)
        return;
    control_seen = now;
    rules_version++;
    rule_count = 0;
    FILE *file = fopen(control, "re");
    char line[MAX_PATTERN_BYTES + 128];
    while (file && fgets(line, sizeof line, file)) parse_rule(line);
    if (file) fclose(file);
}

/* Returns the first rule that applies to this call, or NULL. The caller holds the lock. */
static struct rule *match_rule(enum operation operation, const char *name) {
    refresh_rules();
    for (struct rule *rule = rules; rule < rules + rule_count; rule++) {
        if (!(rule->operations & operation) || fnmatch(rule->pattern, name, 0) != 0) continue;
        if (rule->chance < 100 && (long)(next_random() % 100) >= rule->chance) continue;
        long hits = ++rule->hits;
        if (hits <= rule->after || hits - rule->after > rule->count) continue;
        if (hits - rule->after == 1) {
            /* Record the first hit, so that the test knows that the fault took effect. */
            int fd = real_openat(AT_FDCWD, hits_path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC,
                                 0600);
            if (fd < 0 || dprintf(fd, "%s\n", rule->text) < 0) fatal(hits_path);
            close(fd);
        }
        return rule;
    }
    return NULL;
}

/* Applies any delay or stall, and returns the errno with which the call must fail, or 0. Sets
 * `is_first` on the rule's first hit. The caller must not hold the lock. */
static int fault(enum operation operation, const char *name, int *is_first) {
    if (!control[0]) return 0;
    pthread_mutex_lock(&lock);
    struct rule *rule = match_rule(operation, name);
    int error = rule ? rule->error : 0;
    long delay_ms = rule ? rule->delay_ms : 0;
    if (is_first) *is_first = rule && rule->hits - rule->after == 1;
    /* A stalled call waits, without the lock, until the control file is replaced. */
    long stalled_version = rule && rule->stalls ? rules_version : -1;
    while (rules_version == stalled_version) {
        pthread_mutex_unlock(&lock);
        usleep(20 * 1000);
        pthread_mutex_lock(&lock);
        refresh_rules();
    }
    pthread_mutex_unlock(&lock);
    if (delay_ms > 0) usleep(delay_ms * 1000);
    return error;
}

static int path_fault(enum operation operation, const char *path) {
    const char *name = relative(path);
    return name ? fault(operation, name, NULL) : 0;
}
