/* PID 1 of a job's PID namespace. Usage is the same as tini's: `init -- PROGRAM ARGUMENT...`.
 *
 * Looks up PROGRAM in PATH and runs it in its own process group, with no signal blocked. If there is a terminal,
 * that group is in the foreground. Forwards signals to PROGRAM and reaps orphans. Exits with PROGRAM's status, or with
 * 128+N for signal N.
 * If PROGRAM cannot be executed, prints the reason to stderr and exits with 126 or 127.
 *
 * The signal whose number is in HOSTD_STOP_SIGNAL, by default SIGTERM, stops the job. Only the main processes get that
 * signal, and each gets it once, because a server stops its own workers and may take a second signal as "stop now".
 * init looks for them until none is left, starting from its own children: PROGRAM, and the orphans that it inherits.
 *   - The reader of a pipe is left to finish its input. It gets the signal once it has been alone for a second.
 *   - A package manager is skipped, because some forward no signal, and some do not wait. Its children are examined.
 *   - A shell without a trap gets SIGTERM, so that it starts no further command. Its children are examined.
 *   - Any other process is a main process. Unless it is PROGRAM, it gets SIGTERM if it has no handler for the signal.
 * An orphan in another session is a daemon. It is neither signalled nor awaited, and is killed with the job.
 *
 * The program is linked statically with musl, so it runs in any image. glibc would run cpuid at every start, and on a
 * virtual machine that took a tenth of a job's start time.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#define PID_LIMIT (1 << 22) /* the maximum of kernel.pid_max; see proc(5) */
#define STOP_POLL_INTERVAL_NS 100000000
#define READER_GRACE_POLLS 10

static const char *const SHELLS[] = {"sh", "ash", "bash", "dash", "ksh", "zsh", NULL};
static const char *const PACKAGE_MANAGERS[] = {"npm", "npx", "pnpm", "yarn", "uv", NULL};

struct stop {
    pid_t program;
    int signal;           /* 0 until the job is stopped */
    int main_count;       /* the main processes and shells that the latest poll found */
    int polls_since_main; /* for how long only readers have been left */
};

static bool is_signalled[PID_LIMIT]; /* by PID; only the pages that are written use memory */

/* Execute a file, or return the errno. A file in an unknown format is run as a shell script, which musl's execvp(3)
 * does not do. */
static int try_exec(char *path, char **args) {
    execv(path, args);
    if (errno != ENOEXEC) return errno;
    char *name = args[0];
    args[0] = path;
    args[-1] = "/bin/sh"; /* overwrites the "--", which is no longer needed */
    execv(args[-1], args - 1);
    args[0] = name;
    return errno;
}

/* Look up and execute args[0], or return the errno. */
static int execute(char **args) {
    if (strchr(args[0], '/')) return try_exec(args[0], args);
    int search_error = ENOENT;
    for (const char *directory = getenv("PATH") ? getenv("PATH") : "";; directory++) {
        char path[PATH_MAX];
        int length = strcspn(directory, ":");
        size_t path_length = snprintf(path, sizeof path, "%.*s%s/%s", length, directory, length ? "" : ".", args[0]);
        int error = path_length < sizeof path ? try_exec(path, args) : ENOENT;
        if (error == EACCES) search_error = EACCES;
        else if (error != ENOENT && error != ENOTDIR) return error;
        directory += length;
        if (!*directory) return search_error;
    }
}

static _Noreturn void run_program(char **args) {
    sigset_t no_signals;
    setpgid(0, 0);
    tcsetpgrp(STDIN_FILENO, getpid());
    sigemptyset(&no_signals);
    sigprocmask(SIG_SETMASK, &no_signals, NULL);
    int error = execute(args);
    const char *reason = error == ENOENT   ? "no such file or directory, or its interpreter"
                         : error == EACCES ? "permission denied"
                                           : "it cannot be executed";
    dprintf(STDERR_FILENO, "exec: \"%s\": %s\n", args[0], reason);
    _exit(error == ENOENT ? 127 : 126);
}

/* Read the start of /proc/PID/NAME, and fill the rest of `text` with NUL. At least two of them end it. */
static void read_proc(pid_t pid, const char *name, char *text, size_t size) {
    char path[64];
    snprintf(path, sizeof path, "/proc/%d/%s", pid, name);
    memset(text, 0, size);
    int fd = open(path, O_RDONLY);
    if (fd < 0) return;
    if (read(fd, text, size - 2) < 0) text[0] = '\0';
    close(fd);
}

/* Return a numeric field of /proc/PID/stat, numbered as in proc_pid_stat(5), or 0 if the process is gone. */
enum stat_field { PARENT = 4, SESSION = 6, CAUGHT_SIGNALS = 34 };
static unsigned long read_stat(pid_t pid, enum stat_field field) {
    char text[1024];
    read_proc(pid, "stat", text, sizeof text);
    const char *position = strrchr(text, ')'); /* field 2 is the name, which can contain anything */
    for (unsigned number = 2; position && number < field; number++) position = strchr(position + 1, ' ');
    return position ? strtoul(position, NULL, 10) : 0;
}

/* Unlike musl's basename(3), this always returns a part of `path`, even if that is empty, as for a zombie. */
static char *file_name(char *path) {
    return strrchr(path, '/') ? strrchr(path, '/') + 1 : path;
}

/* Return whether a process runs one of these programs. "npm start" and "node /bin/npm-cli.js" both count as npm. */
static bool runs_one_of(pid_t pid, const char *const *names) {
    char args[1024];
    read_proc(pid, "cmdline", args, sizeof args);
    char *script = args + strlen(args) + 1;
    args[strcspn(args, " ")] = '\0';
    char *name = file_name(strcmp(file_name(args), "node") == 0 ? script : args);
    name[strcspn(name, ".-")] = '\0';
    while (*names && strcmp(*names, name) != 0) names++;
    return *names != NULL;
}

/* Return whether a process's standard input is a pipe, other than the job's own. Node.js's pipes are sockets. */
static bool reads_pipe(pid_t pid) {
    char path[64];
    struct stat input, job_input = {0};
    snprintf(path, sizeof path, "/proc/%d/fd/0", pid);
    fstat(STDIN_FILENO, &job_input);
    if (stat(path, &input) < 0 || input.st_ino == job_input.st_ino) return false;
    return S_ISFIFO(input.st_mode) || S_ISSOCK(input.st_mode);
}

static bool has_handler(pid_t pid, int number) {
    return read_stat(pid, CAUGHT_SIGNALS) >> (number - 1) & 1;
}

static void signal_once(pid_t pid, int number) {
    if (!is_signalled[pid]) kill(pid, number);
    is_signalled[pid] = true;
}

/* Return whether a child of init is in a session that the stop has not reached. A session's ID is its leader's PID. */
static bool is_daemon(pid_t pid) {
    pid_t session = read_stat(pid, SESSION);
    return session != getsid(0) && !is_signalled[session] && !is_signalled[pid];
}

static bool stop_children(struct stop *stop, pid_t parent);

/* Apply the rules at the top of this file to one process. */
static void stop_process(struct stop *stop, pid_t pid) {
    bool is_reader = reads_pipe(pid);
    if (is_reader && stop->polls_since_main < READER_GRACE_POLLS) return;
    if (runs_one_of(pid, PACKAGE_MANAGERS) && stop_children(stop, pid)) return;
    if (!is_reader) stop->main_count++;
    int trap = stop->signal == SIGINT ? SIGTERM : stop->signal; /* shells catch SIGINT even without a trap */
    if (runs_one_of(pid, SHELLS) && !has_handler(pid, trap)) {
        signal_once(pid, SIGTERM);
        stop_children(stop, pid);
    } else {
        signal_once(pid, pid == stop->program || has_handler(pid, stop->signal) ? stop->signal : SIGTERM);
    }
}

/* Examine the children of a process, and return whether it has any. Not every kernel lists them in /proc/PID. */
static bool stop_children(struct stop *stop, pid_t parent) {
    bool has_children = false;
    DIR *processes = opendir("/proc");
    if (!processes) return false;
    for (struct dirent *entry; (entry = readdir(processes));) {
        pid_t pid = atoi(entry->d_name);
        if (pid <= 0 || pid >= PID_LIMIT || (pid_t)read_stat(pid, PARENT) != parent) continue;
        if (parent == getpid() && is_daemon(pid)) continue;
        has_children = true;
        stop_process(stop, pid);
    }
    closedir(processes);
    return has_children;
}

/* Signal the main processes that have appeared since the last poll. Return whether any process must be awaited. */
static bool poll_stop(struct stop *stop) {
    stop->main_count = 0;
    bool has_children = stop_children(stop, getpid());
    stop->polls_since_main = stop->main_count ? 0 : stop->polls_since_main + 1;
    return has_children;
}

/* Forward signals and reap children until the program has exited, or a stop has ended. Return the program's status. */
static int supervise(pid_t program, const sigset_t *signals, int stop_signal) {
    const struct timespec poll_interval = {.tv_nsec = STOP_POLL_INTERVAL_NS};
    struct stop stop = {.program = program};
    bool has_exited = false;
    int status, exit_status = 0;
    while ((stop.signal && poll_stop(&stop)) || !has_exited) {
        int number = sigtimedwait(signals, NULL, stop.signal ? &poll_interval : NULL);
        if (number == stop_signal) {
            stop.signal = number;
        } else if (number > 0 && number != SIGCHLD && number != SIGTTIN && number != SIGTTOU) {
            kill(program, number);
        }
        for (pid_t reaped; (reaped = waitpid(-1, &status, WNOHANG | WUNTRACED)) > 0;) {
            if (reaped != program) continue;
            if (WIFSTOPPED(status)) { /* after Ctrl+Z there is no shell to type `fg` in, and Ctrl+C has no effect */
                if (WSTOPSIG(status) == SIGTSTP && isatty(STDIN_FILENO)) kill(-program, SIGCONT);
                continue;
            }
            has_exited = true;
            exit_status = WIFSIGNALED(status) ? 128 + WTERMSIG(status) : WEXITSTATUS(status);
        }
    }
    return exit_status;
}

int main(int argc, char **argv) {
    static const int faults[] = {SIGILL, SIGTRAP, SIGABRT, SIGBUS, SIGFPE, SIGSEGV, SIGSYS};
    sigset_t signals;
    if (argc < 3) return 0;
    memset(&signals, 0xFF, sizeof signals); /* musl's sigfillset(3) omits signal 34, which is glibc's SIGRTMIN */
    for (size_t i = 0; i < sizeof faults / sizeof *faults; i++) sigdelset(&signals, faults[i]);
    signal(SIGCHLD, SIG_DFL); /* if SIGCHLD is ignored, the program's status is lost */
    sigprocmask(SIG_SETMASK, &signals, NULL);
    int stop_signal = getenv("HOSTD_STOP_SIGNAL") ? atoi(getenv("HOSTD_STOP_SIGNAL")) : SIGTERM;
    unsetenv("HOSTD_STOP_SIGNAL");
    prctl(PR_SET_CHILD_SUBREAPER, 1); /* inherit orphans even outside a PID namespace, as in tests */
    pid_t program = vfork();
    if (program == 0) run_program(argv + 2);
    if (program < 0) {
        perror("vfork");
        return 126;
    }
    setpgid(program, program); /* on some architectures, musl's vfork(2) does not wait for the child */
    return supervise(program, &signals, stop_signal);
}
