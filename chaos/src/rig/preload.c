// Preloaded into every node of a rig: its wall clock and its syncs obey a file that levers.rs writes, and counts there
// how often they did. Unlike a tracer this costs nothing, and lets a process be stopped and killed meanwhile.
//
// Without the file, CHAOS_AHEAD_S sets the clock once and for all. libfaketime cannot: it and jemalloc each wait for the
// other to start.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

// In the order of `Lever`.
enum { AHEAD_MS, DRIFT_PERCENT, DRIFT_SINCE_MS, SYNC_DELAY_MS, SYNC_FAILS, WRONG_TIMES, WRONG_SYNCS, LEVERS };

static _Atomic int64_t *levers;
static int (*true_clock)(clockid_t, struct timespec *);

__attribute__((constructor)) static void begin(void) {
  static _Atomic int64_t fixed[LEVERS];
  true_clock = dlsym(RTLD_NEXT, "clock_gettime");
  if (!getenv("CHAOS_LEVERS")) {
    fixed[AHEAD_MS] = atoll(getenv("CHAOS_AHEAD_S")) * 1000;
    levers = fixed;
    return;
  }
  int file = open(getenv("CHAOS_LEVERS"), O_RDWR);
  void *mapped = mmap(NULL, LEVERS * sizeof *levers, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  if (mapped == MAP_FAILED) abort();
  close(file);
  levers = mapped;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
  // Another library may ask before `begin` has run.
  if (!levers) return syscall(SYS_clock_gettime, clock, now);
  int failed = true_clock(clock, now);
  if (failed || clock != CLOCK_REALTIME || !(levers[AHEAD_MS] || levers[DRIFT_PERCENT])) return failed;
  int64_t ns = now->tv_sec * 1000000000 + now->tv_nsec;
  ns += levers[AHEAD_MS] * 1000000 + (ns - levers[DRIFT_SINCE_MS] * 1000000) / 100 * levers[DRIFT_PERCENT];
  *now = (struct timespec){ns / 1000000000, ns % 1000000000};
  levers[WRONG_TIMES]++;
  return 0;
}

static int sync_by(long call, int file) {
  if (levers[SYNC_FAILS] || levers[SYNC_DELAY_MS]) levers[WRONG_SYNCS]++;
  if (levers[SYNC_FAILS]) return errno = EIO, -1;
  // Before the sync: meanwhile nothing of it is on the disk.
  if (levers[SYNC_DELAY_MS]) usleep(levers[SYNC_DELAY_MS] * 1000);
  return syscall(call, file);
}

int fsync(int file) { return sync_by(SYS_fsync, file); }
int fdatasync(int file) { return sync_by(SYS_fdatasync, file); }
