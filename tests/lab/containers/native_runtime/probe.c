/* Prints what a process can observe about its container, one fact per line, for the parity test.
 *
 *   probe              prints the facts and then "done"
 *   probe ids          prints the effective user ID and capabilities
 *   probe image DIR    creates the files of the test image in DIR, which already has copies of this program
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/ptrace.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <sys/timex.h>
#include <sys/wait.h>
#include <sys/xattr.h>
#include <unistd.h>

/* Runs a statement in a child process, and reports the signal if that kills the child. */
#define IN_CHILD(name, statement)                                                  \
    do {                                                                           \
        int status;                                                                \
        pid_t child = fork();                                                      \
        if (child == 0) {                                                          \
            statement;                                                             \
            _exit(0);                                                              \
        }                                                                          \
        waitpid(child, &status, 0);                                                \
        if (WIFSIGNALED(status)) printf("%s signal %d\n", name, WTERMSIG(status)); \
    } while (0)

static void result(const char *name, long value) { printf("%s %s\n", name, value < 0 ? strerrorname_np(errno) : "ok"); }

/* Prints the lines of a file that start with `prefix`. */
static void lines(const char *label, const char *path, const char *prefix) {
    char line[4096];
    FILE *file = fopen(path, "r");
    while (file && fgets(line, sizeof line, file)) {
        line[strcspn(line, "\n")] = 0;
        if (!strncmp(line, prefix, strlen(prefix))) printf("%s %s %s\n", label, path, line);
    }
    if (file) fclose(file);
}

static int describe(const char *path, const struct stat *file, int kind, struct FTW *position) {
    char link[256] = "", names[256];
    (void)kind;
    if (readlink(path, link, sizeof link - 1) < 0) link[0] = 0;
    printf("file %s mode=%o owner=%u:%u device=%u:%u link=%s", path, file->st_mode, file->st_uid, file->st_gid,
           major(file->st_rdev), minor(file->st_rdev), link);
    if (!strncmp(path, "/data/", 6) && !S_ISDIR(file->st_mode)) {
        printf(" links=%lu size=%ld mtime=%ld", (unsigned long)file->st_nlink, file->st_size, file->st_mtime);
        ssize_t length = llistxattr(path, names, sizeof names);
        for (ssize_t at = 0; at < length; at += strlen(names + at) + 1) printf(" %s", names + at);
    }
    puts("");
    int is_kernel = position->level == 1 && (!strcmp(path, "/proc") || !strcmp(path, "/sys"));
    return is_kernel ? FTW_SKIP_SUBTREE : FTW_CONTINUE;
}

static void mounts(void) {
    char line[8192], target[512], options[256], tag[64], kind[64];
    struct statvfs size;
    FILE *file = fopen("/proc/self/mountinfo", "r");
    while (fgets(line, sizeof line, file)) {
        sscanf(line, "%*s %*s %*s %*s %511s %255s %63[^: ]", target, options, tag);
        sscanf(strstr(line, " - "), " - %63s", kind);
        printf("mount %s %s %s\npropagation %s %s\n", target, kind, options, target, tag);
        if (!strcmp(kind, "tmpfs") && !statvfs(target, &size)) printf("mount %s size=%lu\n", target, size.f_blocks * size.f_frsize);
    }
}

/* Prints the system calls that pass the container's seccomp filter, without running any of them. A second filter
 * diverts each call to a child process, which fails it with EDOM. A denial by the first filter takes precedence. */
static void system_calls(void) {
    enum { MARK = 0x5eccc0de };
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args[5])),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, MARK, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {4, filter};
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
    int listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &program, 0, 0, 0);
    if (listener < 0) abort();
    pid_t responder = fork();
    while (responder == 0) {
        struct seccomp_notif request = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &request)) continue;
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &(struct seccomp_notif_resp){.id = request.id, .error = -EDOM});
    }
    for (long number = 0; number < 500; number++) {
        /* uretprobe and uprobe bypass seccomp on x86-64. */
        if (number != 335 && number != 336 && syscall(number, 0, 0, 0, 0, 0, MARK) < 0 && errno == EDOM)
            printf("syscall %ld allowed\n", number);
    }
    for (long family = 1; family < 46; family++)
        if (syscall(SYS_socket, family, 0, 0, 0, 0, MARK) < 0 && errno == EDOM) printf("family %ld allowed\n", family);
    for (int bit = 7; bit < 32; bit++)
        if (syscall(SYS_clone, 1L << bit, 0, 0, 0, 0, MARK) < 0 && errno == EDOM) printf("clone bit %d allowed\n", bit);
    kill(responder, SIGKILL);
}

static void operations(void) {
    result("adjtimex", adjtimex(&(struct timex){0}));
    IN_CHILD("ptrace", result("ptrace", ptrace(PTRACE_TRACEME, 0, 0, 0)));
#ifdef __x86_64__
    long pid = 20;
    IN_CHILD("32-bit", __asm__ volatile("int $0x80" : "+a"(pid)::"r8", "r9", "r10", "r11"); result("32-bit", pid));
#endif
    /* The device is the first loop device, which is harmless to open. */
    result("mknod", mknod("/dev/disk", S_IFBLK | 0600, makedev(7, 0)));
    result("open-disk", open("/dev/disk", O_RDONLY));
    result("read-device", open("/dev/extra", O_RDONLY));
    result("write-device", open("/dev/extra", O_WRONLY));
    result("read-masked", open("/etc/masked", O_RDONLY));
    result("write-root", mkdir("/new", 0755));
    result("write-data", mkdir("/data/new", 0755));
    result("write-hosts", open("/etc/hosts", O_WRONLY));
    result("reopen-stdout", open("/dev/stdout", O_WRONLY));
    IN_CHILD("setuid", result("setuid", execl("/setuid", "setuid", "ids", NULL)));
    IN_CHILD("filecaps", result("filecaps", execl("/filecaps", "filecaps", "ids", NULL)));
}

static void create_image(const char *dir) {
    /* struct vfs_cap_data: revision 2, effective, with CAP_NET_RAW permitted. */
    const unsigned net_raw[5] = {0x02000001, 1 << 13};
    const struct timespec times[2] = {{1000000000, 0}, {1000000000, 0}};
    int failed = chdir(dir) || chmod("setuid", 04755) || setxattr("filecaps", "security.capability", net_raw, 20, 0) ||
                 mkdir("data", 0770) || mkdir("data/dir", 0755) || mkdir("sbin", 0755) || mkfifo("data/fifo", 0644) ||
                 close(creat("data/file", 0640)) || chown("data/file", 33, 44) || link("data/file", "data/dir/hard") ||
                 close(creat("data/capable", 0755)) || utimensat(AT_FDCWD, "data/capable", times, 0) ||
                 setxattr("data/capable", "security.capability", net_raw, 20, 0) || symlink("/etc", "data/link") ||
                 chown("data", 33, 50) || chmod("data", 02775) || symlink("/nowhere", "etc/resolv.conf") ||
                 utimensat(AT_FDCWD, "data/file", times, 0) || utimensat(AT_FDCWD, "data/fifo", times, 0) ||
                 utimensat(AT_FDCWD, "data/link", times, AT_SYMLINK_NOFOLLOW);
    if (failed) perror("cannot create the image");
    exit(failed);
}

int main(int count, char **arguments) {
    static const char *status[] = {"Umask", "Uid", "Gid", "Groups", "Cap", "NoNewPrivs", "Seccomp", "SigIgn", "SigBlk"};
    static const char *settings[] = {
        "/proc/self/oom_score_adj", "/proc/sys/net/core/somaxconn", "/proc/sys/kernel/shmmax",
        "/proc/sys/net/ipv4/ip_unprivileged_port_start", "/proc/sys/net/ipv4/ping_group_range", "/run/secrets/key",
        "/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory.swap.max", "/sys/fs/cgroup/cpu.max", "/sys/fs/cgroup/pids.max",
        "/sys/fs/cgroup/memory/memory.limit_in_bytes", "/sys/fs/cgroup/memory/memory.memsw.limit_in_bytes",
        "/sys/fs/cgroup/cpu/cpu.cfs_quota_us", "/sys/fs/cgroup/cpu/cpu.cfs_period_us", "/sys/fs/cgroup/cpu/cpu.shares",
        "/sys/fs/cgroup/pids/pids.max", "/sys/fs/cgroup/devices/devices.list", "/etc/hosts", "/etc/hostname",
        "/etc/resolv.conf",
    };
    char text[256];
    setvbuf(stdout, NULL, _IOLBF, 0);
    if (count == 3 && !strcmp(arguments[1], "image")) create_image(arguments[2]);
    if (count == 2 && !strcmp(arguments[1], "ids")) {
        printf("%s euid %d\n", arguments[0], geteuid());
        lines(arguments[0], "/proc/self/status", "CapEff");
        return 0;
    }
    for (int i = 0; i < count; i++) printf("argument %d %s\n", i, arguments[i]);
    for (char **entry = environ; *entry; entry++) printf("env %s\n", *entry);
    for (int fd = 0; fd < 16; fd++) {
        struct stat file;
        if (!fstat(fd, &file)) printf("fd %d mode=%o owner=%u tty=%s\n", fd, file.st_mode, file.st_uid, ttyname(fd) ?: "");
    }
    printf("process first=%d parent=%d cwd=%s\n", getpid() == 1, getppid(), getcwd(text, sizeof text));
    gethostname(text, sizeof text);
    printf("hostname %s\n", text);
    for (size_t i = 0; i < sizeof status / sizeof *status; i++) lines("status", "/proc/self/status", status[i]);
    for (size_t i = 0; i < sizeof settings / sizeof *settings; i++) lines("content", settings[i], "");
    for (int resource = 0; resource < RLIM_NLIMITS; resource++) {
        struct rlimit limit;
        if (!getrlimit(resource, &limit)) printf("rlimit %d %ld %ld\n", resource, limit.rlim_cur, limit.rlim_max);
    }
    /* 0xeffffffb is the inode of the initial cgroup namespace. */
    struct stat namespace;
    if (!stat("/proc/self/ns/cgroup", &namespace)) printf("cgroup namespace initial=%d\n", namespace.st_ino == 0xeffffffb);
    mounts();
    nftw("/", describe, 16, FTW_PHYS | FTW_ACTIONRETVAL);
    operations();
    IN_CHILD("syscalls", system_calls());
    puts("done");
    return 0;
}
