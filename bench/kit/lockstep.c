// Preloaded into the processes of lockstep.py. It gives them a virtual monotonic clock, and lets an event loop that
// would sleep wait for its turn instead. It uses only system calls that the programs do not, so strace can omit them.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/tcp.h>
#include <netinet/in.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>
#if __has_include(<valgrind/callgrind.h>)
#include <valgrind/callgrind.h>
#else
#define CALLGRIND_START_INSTRUMENTATION
#define CALLGRIND_DUMP_STATS
#endif

static volatile long long *now_ns;
static int (*real_clock_gettime)(clockid_t, struct timespec *);
static int (*real_epoll_pwait)(int, struct epoll_event *, int, int, const sigset_t *);

__attribute__((constructor)) static void begin(void) {
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_epoll_pwait = dlsym(RTLD_NEXT, "epoll_pwait");
    now_ns = mmap(NULL, 8, PROT_READ, MAP_SHARED, open(getenv("LOCKSTEP_CLOCK"), O_RDONLY | O_CLOEXEC), 0);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (!now_ns) begin();  // another library's constructor may come first
    if (clock != CLOCK_MONOTONIC && clock != CLOCK_MONOTONIC_COARSE && clock != CLOCK_BOOTTIME)
        return real_clock_gettime(clock, time);
    *time = (struct timespec){*now_ns / 1000000000, *now_ns % 1000000000};
    return 0;
}

// asyncio runs a timer once it is less than this ahead. It would spin if this were lost in rounding.
int clock_getres(clockid_t clock, struct timespec *step) {
    *step = (struct timespec){0, 1000};
    return 0;
}

// A node's threads sleep only to let others run, which takes no time here.
int clock_nanosleep(clockid_t clock, int flags, const struct timespec *until, struct timespec *left) { return 0; }

static long long segments_sent(void) {
    long long sum = 0;
    for (int fd = 0; fd < 256; fd++) {
        struct tcp_info info;
        if (!getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &(socklen_t){sizeof info}))
            sum += info.tcpi_data_segs_out - info.tcpi_total_retrans;
    }
    return sum;
}

// Sends the epoll descriptor and the deadline to the scheduler, which answers "g" for go, or "c" to get the counts.
static void wait_turn(int epoll, long long deadline_ns) {
    static __thread int scheduler;
    if (!scheduler) {
        struct sockaddr_un address = {AF_UNIX};
        strncpy(address.sun_path, getenv("LOCKSTEP_SOCKET"), sizeof address.sun_path - 1);
        scheduler = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0);
        if (connect(scheduler, (struct sockaddr *)&address, sizeof address)) _exit(1);
    }
    long long report[] = {deadline_ns, 0};
    struct { struct cmsghdr head; int fd; } rights = {{CMSG_LEN(sizeof(int)), SOL_SOCKET, SCM_RIGHTS}, epoll};
    for (char answer = 0; answer != 'g';) {
        struct mmsghdr out = {{0, 0, &(struct iovec){report, sizeof report}, 1, &rights, sizeof rights}};
        struct mmsghdr in = {{0, 0, &(struct iovec){&answer, 1}, 1}};
        sendmmsg(scheduler, &out, 1, 0);
        while (recvmmsg(scheduler, &in, 1, 0, NULL) < 0 && errno == EINTR) {}
        if (!in.msg_len) _exit(1);  // the scheduler is gone
        if (answer == 'c') {
            CALLGRIND_DUMP_STATS;
            CALLGRIND_START_INSTRUMENTATION;
            report[1] = segments_sent();
        }
    }
}

int epoll_pwait(int epoll, struct epoll_event *events, int most, int timeout_ms, const sigset_t *mask) {
    long long deadline_ns = timeout_ms < 0 ? 1LL << 62 : *now_ns + timeout_ms * 1000000LL;
    while (*now_ns < deadline_ns && !ppoll(&(struct pollfd){epoll, POLLIN}, 1, &(struct timespec){0}, NULL))
        wait_turn(epoll, deadline_ns);
    return real_epoll_pwait(epoll, events, most, 0, mask);
}

int epoll_wait(int epoll, struct epoll_event *events, int most, int timeout_ms) {
    return epoll_pwait(epoll, events, most, timeout_ms, NULL);
}
