/* Create a process, isolate it as a plan describes, and execute its command. Python decides, and this file carries out.
 *
 * The spawner starts this program once (zygote.py). For each request on stdin, `main` clones a child whose parent is
 * the spawner. The child shares no memory with either, so a job's memory limit can kill only the child.
 *
 * Each child has a channel, which is a SEQPACKET socket to the spawner. The zygote itself never sees a plan, so a
 * child's memory holds nothing of another job.
 *
 *     spawner -> child   a bit mask of `enum fd_role`, with those fds. One of them is the plan (plan.py).
 *     child -> spawner   "pty", with the master of the terminal, if the plan asks for one
 *     child -> spawner   "ready", if the plan asks for a pause. The spawner replies with one byte to resume.
 *     child -> spawner   "error", step, system call, errno and target, separated by NULs. The child then exits.
 *
 * The channel is close-on-exec, so end of file without an error means that the command is running or was killed.
 * Start reading at `run_child`. A child never frees memory, because it ends in execve or _exit.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <limits.h>
#include <linux/capability.h>
#include <linux/filter.h>
#include <linux/keyctl.h>
#include <linux/openat2.h>
#include <linux/sched.h>
#include <linux/seccomp.h>
#include <linux/securebits.h>
#include <net/if.h>
#include <sched.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/fsuid.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <unistd.h>

#define FAILED_STATUS 127
#define ID_MAX (UINT32_MAX - 1) /* to setresuid(2), UINT32_MAX means "stay root" */
#define MOUNT_DATA_MAX_BYTES 4095
#define PER_MOUNT_FLAGS (MS_RDONLY | MS_NOSUID | MS_NODEV | MS_NOEXEC)
#define JOB_NAMESPACES (CLONE_NEWNS | CLONE_NEWNET | CLONE_NEWUTS | CLONE_NEWIPC | CLONE_NEWCGROUP)

enum fd_role {
    FD_STDIN,
    FD_STDOUT,
    FD_STDERR,
    FD_PLAN,
    FD_NETNS,  /* a network namespace to enter */
    FD_JOB,    /* the pidfd of a running job whose namespaces to enter */
    FD_USERNS, /* a user namespace to enter, or the pidfd of a process in it */
    FD_RECORD, /* a file that gets one byte just before execve, which proves the start even if the spawner dies */
    FD_COUNT
};

/* The zygote's own root and namespaces. A child keeps them until `close_host_fds`. */
static struct {
    int root_fd, pidns_fd, mntns_fd, netns_fd;
} host;

/* The state of a child. An absent fd is -1. */
static int fds[FD_COUNT];
static int channel_fd = -1;
static int root_fd = -1;
static const char *step = "start";

/* Errors and messages */

static _Noreturn void fail(int error, const char *call, const char *target) {
    char text[PATH_MAX + 128];
    int size = snprintf(text, sizeof text, "error%c%s%c%s%c%d%c%.*s", 0, step, 0, call, 0, error, 0, PATH_MAX, target);
    send(channel_fd, text, size, MSG_NOSIGNAL);
    _exit(FAILED_STATUS);
}

static long check(long result, const char *call, const char *target) {
    if (result < 0) fail(errno, call, target);
    return result;
}

static void check_except(int allowed_error, long result, const char *call, const char *target) {
    if (result < 0 && errno != allowed_error) fail(errno, call, target);
}

static void *allocate(size_t count, size_t item_bytes) {
    void *memory = calloc(count + 1, item_bytes); /* the extra item terminates a list or string */
    if (!memory) fail(ENOMEM, "calloc", "");
    return memory;
}

/* Receive a number and up to FD_COUNT fds, and return the count of fds. Exit if the spawner has closed the socket. */
static int receive_message(int socket_fd, uint32_t *number, int received[FD_COUNT]) {
    _Alignas(struct cmsghdr) char control[CMSG_SPACE(FD_COUNT * sizeof(int))];
    struct iovec data = {number, sizeof *number};
    struct msghdr message = {
        .msg_iov = &data, .msg_iovlen = 1, .msg_control = control, .msg_controllen = sizeof control};
    if (recvmsg(socket_fd, &message, MSG_CMSG_CLOEXEC) != sizeof *number) _exit(FAILED_STATUS);
    struct cmsghdr *header = CMSG_FIRSTHDR(&message);
    if (!header || message.msg_flags & (MSG_TRUNC | MSG_CTRUNC)) fail(EBADMSG, "recvmsg", "");
    size_t size_bytes = header->cmsg_len - CMSG_LEN(0);
    memcpy(received, CMSG_DATA(header), size_bytes);
    return size_bytes / sizeof(int);
}

static void send_terminal(int master_fd) {
    _Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof(int))] = {0};
    struct iovec data = {"pty", 3};
    struct msghdr message = {
        .msg_iov = &data, .msg_iovlen = 1, .msg_control = control, .msg_controllen = sizeof control};
    struct cmsghdr *header = CMSG_FIRSTHDR(&message);
    *header = (struct cmsghdr){.cmsg_len = CMSG_LEN(sizeof(int)), .cmsg_level = SOL_SOCKET, .cmsg_type = SCM_RIGHTS};
    memcpy(CMSG_DATA(header), &master_fd, sizeof(int));
    check(sendmsg(channel_fd, &message, MSG_NOSIGNAL), "sendmsg", "");
}

/* The plan. plan.py describes the format, and rootfs/mounts.py the mount steps. */

enum mount_op { IDMAP, OPEN, ATTACH, MOUNT, MKDIR, MKFILE, MASK, COVER, SYMLINK, MKNOD, MOUNT_OP_COUNT };

/* The name and arguments of each step: s is a string and n is a number. */
static const struct {
    const char *name, *arguments;
} MOUNT_OPS[MOUNT_OP_COUNT] = {
    [IDMAP] = {"idmap", "s"},      [OPEN] = {"open", "sn"},     [ATTACH] = {"attach", "ssn"},
    [MOUNT] = {"mount", "sssns"},  [MKDIR] = {"mkdir", "sn"},   [MKFILE] = {"file", "s"},
    [MASK] = {"mask", "s"},        [COVER] = {"cover", "s"},    [SYMLINK] = {"symlink", "ss"},
    [MKNOD] = {"mknod", "snnn"},
};

struct mount_step {
    enum mount_op op;
    union argument {
        const char *string;
        uint32_t number;
    } arguments[5];
};

struct plan {
    const char *oom_score_adj; /* or "" to keep the spawner's */
    char **cgroup_files;
    int namespaces; /* CLONE_NEW* flags of the namespaces to create */
    char **sysctl_paths, **sysctl_values;
    const char *hostname;
    const char *root_dir; /* the host directory to build the root on, or "" to build none */
    size_t mount_count;
    struct mount_step *mounts;
    bool has_tty;
    struct winsize window;
    const char *working_dir;
    size_t rlimit_count;
    struct {
        int resource;
        rlim_t value;
    } rlimits[RLIM_NLIMITS];
    int owned_namespaces; /* CLONE_NEW* flags of the namespaces to create inside the user namespace */
    uint32_t uid_base, uid, gid;
    size_t group_count;
    gid_t *groups;
    bool limits_capabilities;
    uint64_t capabilities;
    bool has_no_new_privs, starts_paused;
    const char *command, *search_path;
    bool has_init; /* args[0] is the init, which executes the command */
    char **args, **env;
    struct sock_fprog seccomp;
};

/* After the first error, every read returns an empty value, so only the end of `parse_plan` checks for errors. */
struct reader {
    char *next;
    size_t left_bytes;
    const char *error;
};

static void reject(struct reader *reader, const char *error) {
    if (!reader->error) reader->error = error;
    reader->left_bytes = 0;
}

static char *read_string(struct reader *reader) {
    char *start = reader->next, *end = memchr(start, '\0', reader->left_bytes);
    if (!end) {
        reject(reader, "missing field");
        return "";
    }
    reader->next = end + 1;
    reader->left_bytes -= reader->next - start;
    return start;
}

static uint64_t read_number(struct reader *reader, uint64_t max) {
    char *text = read_string(reader), *end;
    errno = 0;
    uint64_t number = strtoull(text, &end, 10);
    if (*text < '0' || *text > '9' || *end) reject(reader, "not an unsigned number");
    if (errno || number > max) reject(reader, "number out of range");
    return reader->error ? 0 : number;
}

/* Read the length of a list. Every item takes at least one byte, which bounds the allocation. */
static size_t read_count(struct reader *reader) {
    return read_number(reader, reader->left_bytes);
}

static char **read_strings(struct reader *reader, size_t count) {
    char **strings = allocate(count, sizeof *strings);
    for (size_t i = 0; i < count; i++) strings[i] = read_string(reader);
    return strings;
}

static void read_mount_step(struct reader *reader, struct mount_step *mount_step) {
    const char *name = read_string(reader);
    for (enum mount_op op = 0; op < MOUNT_OP_COUNT; op++) {
        if (strcmp(name, MOUNT_OPS[op].name) != 0) continue;
        mount_step->op = op;
        for (size_t i = 0; MOUNT_OPS[op].arguments[i]; i++) {
            if (MOUNT_OPS[op].arguments[i] == 's') mount_step->arguments[i].string = read_string(reader);
            else mount_step->arguments[i].number = read_number(reader, INT_MAX);
        }
        return;
    }
    reject(reader, "unknown mount step");
}

/* Fill `plan` with pointers into `data`. Return NULL, or the reason why the plan is invalid. */
static const char *parse_plan(char *data, size_t size_bytes, struct plan *plan) {
    struct reader *reader = &(struct reader){data, size_bytes, NULL};
    *plan = (struct plan){0};
    plan->oom_score_adj = read_string(reader);
    plan->cgroup_files = read_strings(reader, read_count(reader));
    plan->namespaces = read_number(reader, JOB_NAMESPACES);
    size_t sysctl_count = read_count(reader);
    plan->sysctl_paths = read_strings(reader, sysctl_count);
    plan->sysctl_values = read_strings(reader, sysctl_count);
    plan->hostname = read_string(reader);
    plan->root_dir = read_string(reader);
    plan->mount_count = read_count(reader);
    plan->mounts = allocate(plan->mount_count, sizeof *plan->mounts);
    for (size_t i = 0; i < plan->mount_count; i++) read_mount_step(reader, &plan->mounts[i]);
    plan->has_tty = read_number(reader, 1);
    plan->window.ws_row = read_number(reader, USHRT_MAX);
    plan->window.ws_col = read_number(reader, USHRT_MAX);
    plan->working_dir = read_string(reader);
    plan->rlimit_count = read_number(reader, RLIM_NLIMITS);
    for (size_t i = 0; i < plan->rlimit_count; i++) {
        plan->rlimits[i].resource = read_number(reader, RLIM_NLIMITS - 1);
        plan->rlimits[i].value = read_number(reader, RLIM_INFINITY);
    }
    plan->owned_namespaces = read_number(reader, JOB_NAMESPACES);
    plan->uid_base = read_number(reader, ID_MAX);
    plan->uid = read_number(reader, ID_MAX - plan->uid_base);
    plan->gid = read_number(reader, ID_MAX - plan->uid_base);
    plan->group_count = read_count(reader);
    plan->groups = allocate(plan->group_count, sizeof *plan->groups);
    for (size_t i = 0; i < plan->group_count; i++) plan->groups[i] = read_number(reader, ID_MAX);
    plan->limits_capabilities = read_number(reader, 1);
    plan->capabilities = read_number(reader, UINT64_MAX);
    plan->has_no_new_privs = read_number(reader, 1);
    plan->starts_paused = read_number(reader, 1);
    plan->command = read_string(reader);
    plan->search_path = read_string(reader);
    plan->has_init = read_number(reader, 1);
    plan->args = read_strings(reader, read_count(reader));
    plan->env = read_strings(reader, read_count(reader));
    plan->seccomp.len = read_number(reader, BPF_MAXINSNS);
    if (reader->left_bytes != plan->seccomp.len * sizeof(struct sock_filter)) reject(reader, "wrong filter size");
    plan->seccomp.filter = memcpy(allocate(reader->left_bytes, 1), reader->next, reader->left_bytes);
    if (!plan->args[0]) reject(reader, "no arguments");
    if (*plan->root_dir && !(plan->namespaces & CLONE_NEWNS)) reject(reader, "a root needs a mount namespace");
    return reader->error;
}

static void receive_plan(struct plan *plan) {
    uint32_t roles;
    int received[FD_COUNT], count = receive_message(channel_fd, &roles, received);
    if (count != __builtin_popcount(roles)) fail(EBADMSG, "recvmsg", "");
    for (int role = 0, i = 0; role < FD_COUNT; role++) fds[role] = roles >> role & 1 ? received[i++] : -1;
    size_t size_bytes = check(lseek(fds[FD_PLAN], 0, SEEK_END), "lseek", "");
    char *data = allocate(size_bytes, 1);
    const char *error = parse_plan(data, check(pread(fds[FD_PLAN], data, size_bytes, 0), "pread", ""), plan);
    if (error) fail(EINVAL, "parse_plan", error);
}

/* The root. The image is untrusted, so every target is opened inside the root and then used only through its fd. */

/* Open a path as if `dir_fd` were "/". Magic links such as /proc/self/fd/7 fail with ELOOP. Returns -1 on failure. */
static int open_inside(int dir_fd, const char *path, int flags) {
    struct open_how how = {.flags = flags | O_PATH | O_CLOEXEC, .resolve = RESOLVE_IN_ROOT | RESOLVE_NO_MAGICLINKS};
    int fd;
    do fd = syscall(SYS_openat2, dir_fd, path, &how, sizeof how);
    while (fd < 0 && errno == EAGAIN); /* a concurrent mount or rename kept the kernel from checking a ".." */
    return fd;
}

static int open_target(const char *target) {
    return check(open_inside(root_fd, target, 0), "openat2", target);
}

/* Open the parent of `target`, creating it and its parents if necessary, and point `name` at the last component. */
static int open_parent(const char *target, const char **name) {
    if (*target != '/') fail(EINVAL, "openat2", target);
    *name = strrchr(target, '/') + 1;
    size_t length = *name - 1 - target;
    if (!**name) *name = "."; /* "/app/" is "/app/." */
    if (length == 0) return open_target("/");
    const char *path = memcpy(allocate(length, 1), target, length);
    int fd = open_inside(root_fd, path, O_DIRECTORY);
    if (fd < 0 && errno == ENOENT) {
        const char *parent_name;
        int grandparent_fd = open_parent(path, &parent_name);
        check_except(EEXIST, mkdirat(grandparent_fd, parent_name, 0755), "mkdirat", path);
        close(grandparent_fd);
        fd = open_inside(root_fd, path, O_DIRECTORY);
    }
    return check(fd, "openat2", path);
}

static void create_directory(const char *target, mode_t mode) {
    const char *name;
    int fd = open_parent(target, &name);
    check_except(EEXIST, mkdirat(fd, name, mode), "mkdirat", target);
    close(fd);
}

static void create_symlink(const char *link_target, const char *target) {
    const char *name;
    int fd = open_parent(target, &name);
    check_except(EEXIST, symlinkat(link_target, fd, name), "symlinkat", target);
    close(fd);
}

static void create_device(const char *target, mode_t mode, dev_t device) {
    const char *name;
    int fd = open_parent(target, &name);
    check(mknodat(fd, name, mode & S_IFMT ? mode : mode | S_IFCHR, device), "mknodat", target);
    close(fd);
}

/* Create an empty file unless one exists, replacing a dangling symlink. */
static void create_file(const char *target) {
    int fd = open_inside(root_fd, target, 0);
    if (fd < 0) {
        const char *name;
        fd = open_parent(target, &name);
        check_except(ENOENT, unlinkat(fd, name, 0), "unlinkat", target);
        check(mknodat(fd, name, S_IFREG | 0644, 0), "mknodat", target);
    }
    close(fd);
}

/* mount(2) takes only paths. Until the pivot, /proc is the host's, so the image cannot redirect these. */
struct fd_path {
    char text[32];
};

static struct fd_path path_of(int fd) {
    struct fd_path path;
    snprintf(path.text, sizeof path.text, "/proc/self/fd/%d", fd);
    return path;
}

/* Call mount(2) on a target inside the root. An empty source is the target itself. */
static void mount_inside(const char *source, const char *target, const char *type, int flags, const char *data) {
    int fd = open_target(target);
    struct fd_path path = path_of(fd);
    check(mount(*source ? source : path.text, path.text, type, flags, *data ? data : NULL), "mount", target);
    close(fd);
}

static void add_mount(const char *root_dir, const char *source, const char *target, const char *type, int flags,
                      const char *data) {
    if (strlen(data) > MOUNT_DATA_MAX_BYTES) fail(E2BIG, "mount", target); /* the kernel would truncate it silently */
    if (root_fd < 0) { /* the first mount is the root itself */
        check(mount(source, root_dir, type, flags, data), "mount", root_dir);
        root_fd = check(open(root_dir, O_PATH | O_DIRECTORY | O_CLOEXEC), "open", root_dir);
        return;
    }
    mount_inside(source, target, type, flags, data);
    if ((flags & (MS_BIND | MS_REMOUNT)) == MS_BIND && flags & PER_MOUNT_FLAGS) /* a new bind ignores these flags */
        mount_inside("", target, NULL, MS_REMOUNT | MS_BIND | (flags & PER_MOUNT_FLAGS), "");
}

/* Hide a file behind the job's own /dev/null. */
static void mask_file(const char *target) {
    int null_fd = open_target("/dev/null");
    mount_inside(path_of(null_fd).text, target, NULL, MS_BIND, "");
    close(null_fd);
}

/* Hide a directory behind an empty read-only tmpfs, which all calls share. Its limits are a second safeguard. */
static void cover_directory(const char *target) {
    static int empty_fd = -1;
    if (empty_fd >= 0) {
        mount_inside(path_of(empty_fd).text, target, NULL, MS_BIND, "");
    } else {
        mount_inside("tmpfs", target, "tmpfs", PER_MOUNT_FLAGS, "size=0,nr_inodes=1");
        empty_fd = open_target(target);
    }
}

static int open_host_directory(const char *path) {
    return check(open(path, O_PATH | O_DIRECTORY | O_CLOEXEC), "open", path);
}

/* Attach a detached mount to a host path, and close its fd. */
static void attach_mount(int fd, const char *path, bool is_mapped) {
    struct mount_attr attributes = {.attr_set = MOUNT_ATTR_IDMAP, .userns_fd = fds[FD_USERNS]};
    if (is_mapped) check(mount_setattr(fd, "", AT_EMPTY_PATH, &attributes, sizeof attributes), "mount_setattr", path);
    check(move_mount(fd, "", AT_FDCWD, path, MOVE_MOUNT_F_EMPTY_PATH), "move_mount", path);
    close(fd);
}

static void run_mount_step(const char *root_dir, enum mount_op op, const union argument *args) {
    const char *path = args[0].string;
    int fd;
    switch (op) {
    case IDMAP:
        fd = check(open_tree(AT_FDCWD, path, OPEN_TREE_CLONE | OPEN_TREE_CLOEXEC | AT_RECURSIVE), "open_tree", path);
        attach_mount(fd, path, true);
        break;
    case OPEN:
        fd = open_host_directory(path);
        check(dup3(fd, args[1].number, O_CLOEXEC), "dup3", path);
        close(fd);
        break;
    case ATTACH: attach_mount(open_host_directory(path), args[1].string, args[2].number && fds[FD_USERNS] >= 0); break;
    case MOUNT: add_mount(root_dir, path, args[1].string, args[2].string, args[3].number, args[4].string); break;
    case MKDIR: create_directory(path, args[1].number); break;
    case MKFILE: create_file(path); break;
    case MASK: mask_file(path); break;
    case COVER: cover_directory(path); break;
    case SYMLINK: create_symlink(path, args[1].string); break;
    case MKNOD: create_device(path, args[1].number, makedev(args[2].number, args[3].number)); break;
    case MOUNT_OP_COUNT: break;
    }
}

/* Build the root, switch to it and detach the host's. pivot_root(2) describes the use of "." for both arguments. */
static void enter_root(const struct plan *plan) {
    step = "mount";
    umask(0);
    for (size_t i = 0; i < plan->mount_count; i++)
        run_mount_step(plan->root_dir, plan->mounts[i].op, plan->mounts[i].arguments);
    step = "pivot_root";
    check(fchdir(root_fd), "fchdir", plan->root_dir);
    check(syscall(SYS_pivot_root, ".", "."), "pivot_root", plan->root_dir);
    check(umount2(".", MNT_DETACH), "umount2", "");
    check(chdir("/"), "chdir", "/");
}

/* The other steps, in the order in which they run */

static bool is_isolated(const struct plan *plan) {
    return *plan->root_dir || fds[FD_JOB] >= 0;
}

/* Write to a file of the host. A child that joins a job starts with the job's root. */
static void write_file(const char *path, const char *text) {
    struct open_how how = {.flags = O_WRONLY | O_CLOEXEC, .resolve = RESOLVE_IN_ROOT};
    int fd = check(syscall(SYS_openat2, host.root_fd, path, &how, sizeof how), "open", path);
    check(write(fd, text, strlen(text)), "write", path);
    close(fd);
}

static void set_up_streams(const struct plan *plan) {
    check(dup2(STDOUT_FILENO, STDERR_FILENO), "dup2", ""); /* replace the spawner's log with /dev/null */
    for (int stream = FD_STDIN; stream <= FD_STDERR; stream++) {
        if (fds[stream] < 0) continue;
        check(dup2(fds[stream], stream), "dup2", "");
        /* Let the job's user open /dev/stdout. */
        if (is_isolated(plan)) check(fchown(stream, plan->uid_base + plan->uid, -1), "fchown", "");
    }
}

static void join_cgroups(const struct plan *plan) {
    step = "cgroup";
    if (*plan->oom_score_adj) write_file("/proc/self/oom_score_adj", plan->oom_score_adj);
    for (char **path = plan->cgroup_files; *path; path++) write_file(*path, "0");
}

static void set_up_new_network(const struct plan *plan) {
    for (size_t i = 0; plan->sysctl_paths[i]; i++) write_file(plan->sysctl_paths[i], plan->sysctl_values[i]);
    int fd = check(socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0), "socket", "");
    struct ifreq loopback = {.ifr_name = "lo", .ifr_flags = IFF_UP};
    check(ioctl(fd, SIOCSIFFLAGS, &loopback), "ioctl", "lo");
    close(fd);
}

static void enter_namespaces(const struct plan *plan) {
    step = "namespaces";
    if (fds[FD_JOB] >= 0) check(setns(fds[FD_JOB], JOB_NAMESPACES), "setns", "job");
    check(unshare(plan->namespaces), "unshare", "");
    if (fds[FD_NETNS] >= 0) check(setns(fds[FD_NETNS], CLONE_NEWNET), "setns", "net");
    else if (plan->namespaces & CLONE_NEWNET) set_up_new_network(plan);
    if (plan->namespaces & CLONE_NEWNS) check(mount(NULL, "/", NULL, MS_REC | MS_PRIVATE, NULL), "mount", "/");
    if (plan->namespaces & CLONE_NEWUTS && *plan->hostname)
        check(sethostname(plan->hostname, strlen(plan->hostname)), "sethostname", plan->hostname);
    step = "keyring"; /* a new session keyring hides the keys of the host and of other jobs */
    if (is_isolated(plan)) check_except(ENOSYS, syscall(SYS_keyctl, KEYCTL_JOIN_SESSION_KEYRING, NULL), "keyctl", "");
}

/* The root is built with the host's capabilities, so that the job cannot change its mounts. New files must still belong
 * to the job's root user, and the host's UID 0 does not exist in an idmapped mount. The secure bit keeps the
 * capabilities across setfsuid(2). Entering the user namespace clears that bit. */
static void use_job_file_ids(const struct plan *plan) {
    step = "privileges";
    check(prctl(PR_SET_SECUREBITS, SECBIT_NO_SETUID_FIXUP, 0L, 0L, 0L), "prctl", "PR_SET_SECUREBITS");
    setfsgid(plan->uid_base); /* these two never report an error */
    setfsuid(plan->uid_base);
}

/* A path that the job controls can reach any open file through /proc/self/fd, as in runc's CVE-2024-21626. Keep only
 * the streams and three close-on-exec fds, none of which is a directory. */
static void close_host_fds(void) {
    int fd = STDERR_FILENO + 1;
    for (; fd <= channel_fd || fd <= fds[FD_USERNS] || fd <= fds[FD_RECORD]; fd++)
        if (fd != channel_fd && fd != fds[FD_USERNS] && fd != fds[FD_RECORD]) close(fd);
    check(close_range(fd, ~0U, 0), "close_range", "");
}

/* Open a device in the job's /dev. A running job could have replaced it with a symlink to a forbidden file. */
static int open_device(const char *path) {
    struct open_how how = {.flags = O_RDWR | O_NOCTTY | O_CLOEXEC, .resolve = RESOLVE_NO_SYMLINKS};
    return check(syscall(SYS_openat2, AT_FDCWD, path, &how, sizeof how), "openat2", path);
}

static void set_up_terminal(const struct plan *plan) {
    step = "tty";
    int master_fd = open_device("/dev/pts/ptmx"), is_locked = 0;
    check(ioctl(master_fd, TIOCSPTLCK, &is_locked), "ioctl", "TIOCSPTLCK");
    int fd = check(ioctl(master_fd, TIOCGPTPEER, O_RDWR | O_NOCTTY | O_CLOEXEC), "ioctl", "TIOCGPTPEER");
    send_terminal(master_fd);
    check(ioctl(fd, TIOCSWINSZ, &plan->window), "ioctl", "TIOCSWINSZ");
    check(ioctl(fd, TIOCSCTTY, 0), "ioctl", "TIOCSCTTY");
    if (plan->uid) check(fchown(fd, plan->uid_base + plan->uid, -1), "fchown", "");
    for (int stream = STDIN_FILENO; stream <= STDERR_FILENO; stream++) check(dup2(fd, stream), "dup2", "");
    close(fd);
    close(master_fd);
}

/* Replace the host's /dev/null, whose owner and mode the job could otherwise change. */
static void set_up_null_stdin(void) {
    step = "streams";
    int fd = open_device("/dev/null");
    check(dup2(fd, STDIN_FILENO), "dup2", "");
    close(fd);
}

/* The current directory is the root at this point. */
static void enter_working_dir(const char *path) {
    step = "working_dir";
    int fd = check(open_inside(AT_FDCWD, path, O_DIRECTORY), "openat2", path);
    check(fchdir(fd), "fchdir", path);
    close(fd);
    char cwd[PATH_MAX]; /* a second safeguard: outside the root, the system call returns "(unreachable)/..." */
    check(syscall(SYS_getcwd, cwd, sizeof cwd), "getcwd", path);
    if (cwd[0] != '/') fail(EXDEV, "getcwd", path);
}

static void set_rlimits(const struct plan *plan) {
    step = "rlimits";
    for (size_t i = 0; i < plan->rlimit_count; i++) {
        struct rlimit limit = {plan->rlimits[i].value, plan->rlimits[i].value};
        check(setrlimit(plan->rlimits[i].resource, &limit), "setrlimit", "");
    }
}

static void drop_privileges(const struct plan *plan) {
    step = "privileges";
    if (fds[FD_USERNS] >= 0) check(setns(fds[FD_USERNS], CLONE_NEWUSER), "setns", "user");
    check(unshare(plan->owned_namespaces), "unshare", "");
    for (long number = 0; plan->limits_capabilities && number < 64; number++) {
        if (plan->capabilities >> number & 1 || prctl(PR_CAPBSET_DROP, number, 0L, 0L, 0L) == 0) continue;
        if (errno == EINVAL) break; /* past this kernel's last capability */
        fail(errno, "prctl", "PR_CAPBSET_DROP");
    }
    check(setgroups(plan->group_count, plan->groups), "setgroups", "");
    check(setresgid(plan->gid, plan->gid, plan->gid), "setresgid", "");
    check(setresuid(plan->uid, plan->uid, plan->uid), "setresuid", "");
    if (plan->limits_capabilities) {
        uint64_t mask = plan->uid == 0 ? plan->capabilities : 0;
        struct __user_cap_header_struct header = {.version = _LINUX_CAPABILITY_VERSION_3};
        struct __user_cap_data_struct sets[2] = {{.effective = mask, .permitted = mask},
                                                 {.effective = mask >> 32, .permitted = mask >> 32}};
        check(syscall(SYS_capset, &header, sets), "capset", "");
    }
    if (plan->has_no_new_privs) check(prctl(PR_SET_NO_NEW_PRIVS, 1L, 0L, 0L, 0L), "prctl", "PR_SET_NO_NEW_PRIVS");
}

/* Return 0 if the current user may execute the file, or an errno. */
static int executable_error(const char *path) {
    struct stat status;
    if (access(path, X_OK) < 0 || stat(path, &status) < 0) return errno;
    return S_ISDIR(status.st_mode) ? EACCES : 0;
}

/* Look up the command as a shell does. An init repeats the lookup, but only a failure here fails the launch. */
static const char *find_command(const struct plan *plan) {
    step = "exec";
    if (strchr(plan->command, '/')) {
        int error = executable_error(plan->command);
        if (error) fail(error, "access", plan->command);
        return plan->command;
    }
    static char path[PATH_MAX];
    for (const char *directory = plan->search_path;; directory++) {
        int length = strcspn(directory, ":");
        size_t size = snprintf(path, sizeof path, "%.*s%s/%s", length, directory, length ? "" : ".", plan->command);
        if (size < sizeof path && !executable_error(path)) return path;
        directory += length;
        if (!*directory) fail(ENOENT, "access", plan->command);
    }
}

/* Pause if requested. Exit if the spawner has died, because the next one cannot adopt a child before its execve. */
static void confirm_start(const struct plan *plan) {
    char byte;
    if (plan->starts_paused) {
        check(send(channel_fd, "ready", 5, MSG_NOSIGNAL), "send", "");
        if (recv(channel_fd, &byte, 1, 0) != 1) _exit(FAILED_STATUS);
    }
    if (recv(channel_fd, &byte, 1, MSG_DONTWAIT) >= 0 || errno != EAGAIN) _exit(FAILED_STATUS);
    if (fds[FD_RECORD] >= 0) check(write(fds[FD_RECORD], "\n", 1), "write", "launch record");
}

static _Noreturn void run_child(void) {
    struct plan plan;
    sigset_t no_signals;
    check(dup2(STDOUT_FILENO, STDIN_FILENO), "dup2", ""); /* replace the zygote's socket with /dev/null */
    check(setsid(), "setsid", "");
    receive_plan(&plan);
    /* The kernel discards a signal that PID 1 neither handles nor blocks (pid_namespaces(7)). A job counts as running
     * before its init can block any, so the init inherits the zygote's full mask. */
    sigemptyset(&no_signals);
    if (!plan.has_init) sigprocmask(SIG_SETMASK, &no_signals, NULL);
    set_up_streams(&plan);

    /* The cgroups come first, so that the rest is charged to the job and the cgroup namespace is rooted there. */
    join_cgroups(&plan);
    enter_namespaces(&plan);
    if (fds[FD_USERNS] >= 0) use_job_file_ids(&plan);
    if (*plan.root_dir) enter_root(&plan);
    close_host_fds();

    /* From here on, the job controls every path. */
    umask(022);
    if (plan.has_tty) set_up_terminal(&plan);
    else if (fds[FD_STDIN] < 0) set_up_null_stdin();
    enter_working_dir(plan.working_dir);
    set_rlimits(&plan);
    drop_privileges(&plan);

    /* Only now, as the job's user, are links followed without restriction. */
    const char *path = find_command(&plan);
    confirm_start(&plan);
    step = "seccomp";
    if (plan.seccomp.len) check(syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, 0, &plan.seccomp), "seccomp", "");
    step = "exec";
    execve(plan.has_init ? plan.args[0] : path, plan.args, plan.env);
    fail(errno, "execve", plan.command);
}

/* The zygote */

/* Block all signals and reset their actions, because a command would inherit ignored ones. sigaction(3) refuses the two
 * signals that glibc reserves, so this uses the system call, for which an all-zero structure is SIG_DFL. */
static void reset_signals(void) {
    sigset_t all_signals;
    uint64_t default_action[4] = {0};
    sigfillset(&all_signals);
    sigprocmask(SIG_SETMASK, &all_signals, NULL);
    for (int number = 1; number < NSIG; number++) syscall(SYS_rt_sigaction, number, default_action, NULL, NSIG / 8);
}

/* Create a child of the spawner, in the PID namespace of `job_fd` unless that is -1. Return its PID or -errno.
 *
 * The job sees such a child at once, and anyone may read /proc/PID/mountinfo and /proc/PID/net. The child must
 * therefore never be in the host's mount or network namespace. */
static int32_t clone_child(bool has_pid_namespace, int child_channel_fd, int job_fd) {
    if (job_fd >= 0 && setns(job_fd, CLONE_NEWPID | CLONE_NEWNS | CLONE_NEWNET) < 0) return -errno;
    struct clone_args args = {.flags = CLONE_PARENT | (has_pid_namespace ? CLONE_NEWPID : 0)};
    int32_t result = syscall(SYS_clone3, &args, sizeof args);
    if (result == 0) {
        channel_fd = child_channel_fd;
        run_child();
    }
    if (result < 0) result = -errno;
    if (job_fd >= 0) {
        check(setns(host.pidns_fd, CLONE_NEWPID), "setns", "pid");
        check(setns(host.mntns_fd, CLONE_NEWNS), "setns", "mnt");
        check(setns(host.netns_fd, CLONE_NEWNET), "setns", "net");
    }
    return result;
}

/* stdin is a SEQPACKET socket to the spawner, and stdout is /dev/null. A request says whether to create a PID
 * namespace, and carries the child's channel and optionally a job's pidfd. The reply is from `clone_child`. */
int main(void) {
    reset_signals();
    /* A job can see a child that joins it. If the child is not dumpable, the job cannot reach its memory or fds. */
    check(prctl(PR_SET_DUMPABLE, 0L, 0L, 0L, 0L), "prctl", "PR_SET_DUMPABLE");
    check(prctl(PR_SET_PDEATHSIG, SIGKILL, 0L, 0L, 0L), "prctl", "PR_SET_PDEATHSIG");
    check(prctl(PR_SET_NAME, "hostd-zygote", 0L, 0L, 0L), "prctl", "PR_SET_NAME");
    host.root_fd = open_host_directory("/");
    host.pidns_fd = check(open("/proc/self/ns/pid", O_RDONLY | O_CLOEXEC), "open", "pid");
    host.mntns_fd = check(open("/proc/self/ns/mnt", O_RDONLY | O_CLOEXEC), "open", "mnt");
    host.netns_fd = check(open("/proc/self/ns/net", O_RDONLY | O_CLOEXEC), "open", "net");
    int32_t reply = 0; /* the first reply reports that the zygote is ready */
    while (send(STDIN_FILENO, &reply, sizeof reply, MSG_NOSIGNAL) > 0) {
        uint32_t has_pid_namespace;
        int received[FD_COUNT], count = receive_message(STDIN_FILENO, &has_pid_namespace, received);
        reply = clone_child(has_pid_namespace, received[0], count > 1 ? received[1] : -1);
        for (int i = 0; i < count; i++) close(received[i]);
    }
    return FAILED_STATUS;
}
