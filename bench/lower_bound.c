/* A lower bound for the job_start_spawner benchmark: the system calls of hostd's spawner and its child, issued from C.
 *
 *   lower_bound COUNT JOBS_DIR CGROUPS SECCOMP_BPF PLAN INIT|- PROGRAM CAPABILITY_MASK
 *
 * Runs PROGRAM COUNT times in sequence, each time with a new root, cgroups and namespaces, and prints the mean
 * milliseconds per run.
 *
 * PLAN has one tab-separated mount step per line. "-" is an empty field, and "@JOB@" is the job's directory:
 *   mount source target fstype flags data | mkdir target mode | symlink to target | mknod target mode major minor
 *   file target mode | mask target | cover target | umount target
 * CGROUPS has one tab-separated line per hierarchy: its directory, then the file name and value of each limit.
 *
 * For benchmarking only. Mirrors the calls in hostd/runtime/spawner/zygote.c.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <grp.h>
#include <linux/capability.h>
#include <linux/filter.h>
#include <linux/openat2.h>
#include <linux/sched.h>
#include <linux/seccomp.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <net/if.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define CHECK(call) do { if ((long)(call) < 0) { fprintf(stderr, "lower_bound:%d: %s: %s\n", __LINE__, #call, strerror(errno)); _exit(127); } } while (0)
enum { STEPS_MAX = 200, STEP_FIELDS = 6 };

static char *steps[STEPS_MAX][STEP_FIELDS];
static int step_count;
static char job[512], root_dir[600];
static int root_fd = -1, empty_fd = -1;
static const char *current_mount; /* the working directory, if it is the job's /proc, /sys or /dev */
static struct sock_fprog filter;
enum { GROUPS_MAX = 4, GROUP_FIELDS = 7 };
static char *groups[GROUPS_MAX][GROUP_FIELDS]; /* directory, then file and value of up to three limits */
static int group_count;
/* Capabilities that the job retains, one bit each. */
static unsigned long long capability_mask;

static const char *expand_job_dir(const char *text, char *buffer, size_t size) {
    if (!text || !strcmp(text, "-")) return NULL;
    const char *placeholder;
    size_t length = 0;
    while ((placeholder = strstr(text, "@JOB@"))) {
        length += snprintf(buffer + length, size - length, "%.*s%s", (int)(placeholder - text), text, job);
        text = placeholder + 5;
    }
    snprintf(buffer + length, size - length, "%s", text);
    return buffer;
}

static int open_in_root(const char *path, int flags) {
    struct open_how how = {.flags = flags | O_CLOEXEC, .resolve = RESOLVE_IN_ROOT};
    return syscall(SYS_openat2, root_fd, path, &how, sizeof how);
}

static int parent_of(const char *target, const char **name) {
    char directory[512];
    const char *slash = strrchr(target, '/');
    snprintf(directory, sizeof directory, "%.*s", (int)(slash - target), target);
    *name = slash + 1;
    return open_in_root(*directory ? directory : "/", O_PATH | O_DIRECTORY);
}

/* If `target` is under /proc, /sys or /dev, which we mounted ourselves, change to that mount and return the relative
 * path. Otherwise return NULL. */
static const char *enter_kernel_mount(const char *target) {
    static const char *mount_points[] = {"/proc", "/sys", "/dev"};
    for (int i = 0; i < 3; i++) {
        size_t length = strlen(mount_points[i]);
        if (strncmp(target, mount_points[i], length) || target[length] != '/') continue;
        if (current_mount != mount_points[i]) {
            int fd;
            CHECK(fd = open_in_root(mount_points[i], O_PATH | O_DIRECTORY));
            CHECK(fchdir(fd));
            close(fd);
            current_mount = mount_points[i];
        }
        return target + length + 1;
    }
    return NULL;
}

/* Return a path that refers to `target` inside the root, using `path` as a buffer. The caller closes *fd if >= 0. */
static const char *resolve(const char *target, char *path, int *fd) {
    const char *name = enter_kernel_mount(target);
    *fd = -1;
    if (name) return name;
    CHECK(*fd = open_in_root(target, O_PATH));
    sprintf(path, "/proc/self/fd/%d", *fd);
    return path;
}

static void apply_step(char **field) {
    char path[64], source[4096], data[4096];
    const char *name;
    int fd;
    if (!strcmp(field[0], "mount")) {
        unsigned long flags = strtoul(field[4], NULL, 10);
        const char *from = expand_job_dir(field[1], source, sizeof source), *options = expand_job_dir(field[5], data, sizeof data);
        const char *type = strcmp(field[3], "-") ? field[3] : NULL;
        if (root_fd < 0) {
            CHECK(mount(from, root_dir, type, flags, options));
            CHECK(root_fd = open(root_dir, O_PATH | O_DIRECTORY | O_CLOEXEC));
            return;
        }
        int is_bind = (flags & MS_BIND) && !(flags & MS_REMOUNT);
        const char *to = resolve(field[2], path, &fd);
        CHECK(mount(is_bind && !from ? to : from, to, type, flags, options));
        if (fd >= 0) close(fd);
        unsigned long per_mount = flags & (MS_RDONLY | MS_NOSUID | MS_NODEV | MS_NOEXEC);
        if (is_bind && per_mount) {
            to = resolve(field[2], path, &fd);
            CHECK(mount(NULL, to, NULL, MS_REMOUNT | MS_BIND | per_mount, NULL));
            if (fd >= 0) close(fd);
        }
    } else if (!strcmp(field[0], "umount")) {
        CHECK(umount2(resolve(field[1], path, &fd), MNT_DETACH));
        if (fd >= 0) close(fd);
    } else if (!strcmp(field[0], "cover")) {
        const char *to = resolve(field[1], path, &fd);
        if (empty_fd >= 0) {
            sprintf(source, "/proc/self/fd/%d", empty_fd);
            CHECK(mount(source, to, NULL, MS_BIND, NULL));
        } else {
            CHECK(mount("tmpfs", to, "tmpfs", MS_RDONLY | MS_NOSUID | MS_NODEV | MS_NOEXEC, "size=0,nr_inodes=1"));
            CHECK(empty_fd = open_in_root(field[1], O_PATH | O_DIRECTORY));
        }
        if (fd >= 0) close(fd);
    } else if (!strcmp(field[0], "mask")) {
        static char null[64];
        if (!*null) {
            CHECK(fd = open_in_root("/dev/null", O_PATH));
            sprintf(null, "/proc/self/fd/%d", fd);
        }
        CHECK(mount(null, resolve(field[1], path, &fd), NULL, MS_BIND, NULL));
        if (fd >= 0) close(fd);
    } else if (!strcmp(field[0], "symlink")) {
        fd = AT_FDCWD;
        if (!(name = enter_kernel_mount(field[2])) || strchr(name, '/')) CHECK(fd = parent_of(field[2], &name));
        symlinkat(field[1], fd, name);
        if (fd >= 0) close(fd);
    } else {
        if (!strcmp(field[0], "file") && (fd = open_in_root(field[1], O_PATH)) >= 0) { close(fd); return; }
        fd = AT_FDCWD;
        if (!(name = enter_kernel_mount(field[1])) || strchr(name, '/')) CHECK(fd = parent_of(field[1], &name));
        if (!strcmp(field[0], "mkdir")) mkdirat(fd, name, strtoul(field[2], NULL, 10));
        else if (!strcmp(field[0], "mknod")) {
            mode_t mode = strtoul(field[2], NULL, 10);
            CHECK(mknodat(fd, name, mode | ((mode & S_IFMT) ? 0 : S_IFCHR), makedev(atoi(field[3]), atoi(field[4]))));
        } else {
            int file_fd;
            unlinkat(fd, name, 0);
            CHECK(file_fd = openat(fd, name, O_CREAT | O_EXCL | O_WRONLY | O_CLOEXEC, strtoul(field[2] ? field[2] : "420", NULL, 10)));
            close(file_fd);
        }
        if (fd >= 0) close(fd);
    }
}

static void write_file(const char *path, const char *text) {
    int fd;
    CHECK(fd = open(path, O_WRONLY | O_CLOEXEC));
    CHECK(write(fd, text, strlen(text)));
    close(fd);
}

static void child(const char *id, const char *init, char *program) {
    char path[1024];
    CHECK(setsid());
    umask(0);
    for (int i = 0; i < group_count; i++) {
        snprintf(path, sizeof path, "%s/%s/tasks", groups[i][0], id);
        if (access(path, F_OK)) snprintf(path, sizeof path, "%s/%s/cgroup.procs", groups[i][0], id); /* v2 */
        write_file(path, "0");
    }
    CHECK(unshare(CLONE_NEWNS | CLONE_NEWNET | CLONE_NEWUTS | CLONE_NEWIPC | CLONE_NEWCGROUP));
    write_file("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0");
    write_file("/proc/sys/net/ipv4/ping_group_range", "0 2147483647");
    int ioctl_fd = socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    struct ifreq lo = {.ifr_name = "lo", .ifr_flags = IFF_UP};
    CHECK(ioctl(ioctl_fd, SIOCSIFFLAGS, &lo));
    close(ioctl_fd);
    CHECK(mount(NULL, "/", NULL, MS_REC | MS_PRIVATE, NULL));
    CHECK(sethostname(id, strlen(id)));
    for (int i = 0; i < step_count; i++) apply_step(steps[i]);
    CHECK(fchdir(root_fd));
    CHECK(syscall(SYS_pivot_root, ".", "."));
    CHECK(umount2(".", MNT_DETACH));
    CHECK(chdir("/"));
    int null = open("/dev/null", O_RDWR);
    dup2(null, 0);
    struct rlimit files;
    getrlimit(RLIMIT_NOFILE, &files);
    if (files.rlim_max > 10000) files.rlim_max = 10000;
    files.rlim_cur = files.rlim_max;
    CHECK(setrlimit(RLIMIT_NOFILE, &files));
    umask(022);
    for (int number = 0; number <= 40; number++)
        if (!(capability_mask >> number & 1)) prctl(PR_CAPBSET_DROP, number, 0, 0, 0);
    gid_t root_gid = 0;
    CHECK(setgroups(1, &root_gid));
    CHECK(setresgid(0, 0, 0));
    CHECK(setresuid(0, 0, 0));
    struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3, 0};
    struct __user_cap_data_struct caps[2] = {{capability_mask, capability_mask, 0}, {capability_mask >> 32, capability_mask >> 32, 0}};
    CHECK(syscall(SYS_capset, &header, caps));
    CHECK(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
    CHECK(syscall(SYS_close_range, 3, ~0U, 4 /* CLOEXEC */));
    CHECK(syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, 0, &filter));
    char *env[] = {"PATH=/bin", NULL};
    char *init_argv[] = {(char *)init, "--", program, NULL}, *program_argv[] = {program, NULL};
    if (init) execve(init, init_argv, env);
    else execve(program, program_argv, env);
    CHECK(-1);
}

static int remove_entry(const char *path, const struct stat *info, int kind, struct FTW *position) {
    (void)info, (void)kind, (void)position;
    return remove(path);
}

static void run_job(int number, const char *jobs, const char *init, char *program) {
    char id[64], path[1024];
    int out[2], err[2];
    snprintf(id, sizeof id, "c%d", number);
    snprintf(job, sizeof job, "%s/%s", jobs, id);
    snprintf(root_dir, sizeof root_dir, "%s/root", job);
    const char *parts[] = {"", "/upper", "/work", "/root"};
    for (int i = 0; i < 4; i++) {
        snprintf(path, sizeof path, "%s%s", job, parts[i]);
        CHECK(mkdir(path, 0755));
    }
    for (int i = 0; i < group_count; i++) {
        snprintf(path, sizeof path, "%s/%s", groups[i][0], id);
        CHECK(mkdir(path, 0755));
        for (int f = 1; f + 1 < GROUP_FIELDS && groups[i][f + 1]; f += 2) {
            snprintf(path, sizeof path, "%s/%s/%s", groups[i][0], id, groups[i][f]);
            write_file(path, groups[i][f + 1]);
        }
    }
    CHECK(pipe2(out, O_CLOEXEC));
    CHECK(pipe2(err, O_CLOEXEC));
    root_fd = empty_fd = -1;
    current_mount = NULL;
    int pidfd = -1, status;
    struct clone_args args = {.flags = CLONE_NEWPID | CLONE_PIDFD, .exit_signal = SIGCHLD, .pidfd = (unsigned long)&pidfd};
    long pid = syscall(SYS_clone3, &args, sizeof args);
    CHECK(pid);
    if (pid == 0) {
        dup2(out[1], 1);
        dup2(err[1], 2);
        child(id, init, program);
    }
    close(out[1]);
    close(err[1]);
    CHECK(waitpid(pid, &status, 0));
    if (status) {
        char message[500] = "";
        if (read(err[0], message, sizeof message - 1) < 0) message[0] = 0;
        fprintf(stderr, "lower_bound: child failed with wait status 0x%x: %s\n", status, message);
        exit(1);
    }
    close(out[0]);
    close(err[0]);
    close(pidfd);
    for (int i = 0; i < group_count; i++) {
        snprintf(path, sizeof path, "%s/%s", groups[i][0], id);
        CHECK(rmdir(path));
    }
    nftw(job, remove_entry, 16, FTW_DEPTH | FTW_PHYS);
}

static void read_text(const char *path, char *buffer, size_t size) {
    FILE *file = fopen(path, "r");
    size_t length = file ? fread(buffer, 1, size - 1, file) : 0;
    if (!length) { fprintf(stderr, "lower_bound: %s: missing or empty\n", path); exit(1); }
    fclose(file);
    buffer[length] = 0;
}

int main(int argc, char **argv) {
    if (argc != 9) { fprintf(stderr, "usage: lower_bound COUNT JOBS_DIR CGROUPS SECCOMP_BPF PLAN INIT|- PROGRAM CAPABILITY_MASK\n"); return 64; }
    static char plan[64 * 1024], cgroup_text[4096], bpf[64 * 1024];
    read_text(argv[5], plan, sizeof plan);
    for (char *line = strtok(plan, "\n"); line; line = strtok(NULL, "\n"), step_count++) {
        for (int i = 0; i < STEP_FIELDS && line; i++) steps[step_count][i] = strsep(&line, "\t");
    }
    read_text(argv[3], cgroup_text, sizeof cgroup_text);
    for (char *line = strtok(cgroup_text, "\n"); line; line = strtok(NULL, "\n"), group_count++) {
        for (int i = 0; i < GROUP_FIELDS && line; i++) groups[group_count][i] = strsep(&line, "\t");
    }
    FILE *file = fopen(argv[4], "r");
    filter.len = fread(bpf, 1, sizeof bpf, file) / sizeof(struct sock_filter);
    filter.filter = (struct sock_filter *)bpf;
    fclose(file);
    capability_mask = strtoull(argv[8], NULL, 10);
    struct timespec start, end;
    int count = atoi(argv[1]);
    clock_gettime(CLOCK_MONOTONIC, &start);
    for (int i = 0; i < count; i++) run_job(i, argv[2], strcmp(argv[6], "-") ? argv[6] : NULL, argv[7]);
    clock_gettime(CLOCK_MONOTONIC, &end);
    printf("%.4f\n", ((end.tv_sec - start.tv_sec) * 1e3 + (end.tv_nsec - start.tv_nsec) / 1e6) / count);
    return 0;
}
