// Makes the real node slow, as a bad C library would: with this in LD_PRELOAD, its serving threads take 3 µs longer for each copy and each
// comparison of bytes. The other threads keep their speed, so that the member stays in sync and only the times of its commands tell.
#define _GNU_SOURCE
#include <string.h>
#include <sys/prctl.h>
#include <time.h>

enum { DELAY_NS = 3000, NAMED_AFTER_CALLS = 1000 };

static long long now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000LL + now.tv_nsec;
}

static void delay(void) {
    static __thread int calls, serves;
    // A thread gets its name some time after its start.
    if (calls < NAMED_AFTER_CALLS && ++calls == NAMED_AFTER_CALLS) {
        char name[16] = "";
        prctl(PR_GET_NAME, name);
        serves = strncmp(name, "serve-", 6) == 0;
    }
    if (serves) {
        for (long long until = now_ns() + DELAY_NS; now_ns() < until;) {}
    }
}

void *memcpy(void *to, const void *from, size_t bytes) {
    delay();
    return memmove(to, from, bytes);
}

int bcmp(const void *one, const void *other, size_t bytes) {
    delay();
    return memcmp(one, other, bytes);
}
