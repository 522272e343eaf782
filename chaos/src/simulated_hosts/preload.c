// This library is preloaded into every node of a rig to skew its wall clock and to delay or fail
// its syncs. It reads its settings from a shared control file, which clock_and_fsync_control.rs
// writes, and counts the affected calls in the same file. Unlike a tracer, it adds almost no
// overhead and does not interfere with stopping or killing the process.
//
// Without a control file, CHAOS_AHEAD_S sets a fixed clock offset in seconds. libfaketime cannot be
// used for this, because it deadlocks with jemalloc during initialization.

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

// The order must match the `Control` enum in clock_and_fsync_control.rs.
enum { AHEAD_MS, DRIFT_PERCENT, DRIFT_SINCE_MS, SYNC_DELAY_MS, SYNC_FAILS, SKEWED_CLOCK_READS, AFFECTED_SYNCS, CONTROL_COUNT };

static _Atomic int64_t *controls;
static int (*real_clock_gettime)(clockid_t, struct timespec *);

__attribute__((constructor)) static void init(void) {
  static _Atomic int64_t fixed[CONTROL_COUNT];
  real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
  if (!getenv("CHAOS_CONTROL_FILE")) {
    fixed[AHEAD_MS] = atoll(getenv("CHAOS_AHEAD_S")) * 1000;
    controls = fixed;
    return;
  }
  int file = open(getenv("CHAOS_CONTROL_FILE"), O_RDWR);
  void *mapped = mmap(NULL, CONTROL_COUNT * sizeof *controls, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  if (mapped == MAP_FAILED) abort();
  close(file);
  controls = mapped;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
  // Another library may read the clock before `init` has run.
  if (!controls) return syscall(SYS_clock_gettime, clock, now);
  int failed = real_clock_gettime(clock, now);
  if (failed || clock != CLOCK_REALTIME || !(controls[AHEAD_MS] || controls[DRIFT_PERCENT])) return failed;
  int64_t ns = now->tv_sec * 1000000000 + now->tv_nsec;
  ns += controls[AHEAD_MS] * 1000000 + (ns - controls[DRIFT_SINCE_MS] * 1000000) / 100 * controls[DRIFT_PERCENT];
  *now = (struct timespec){ns / 1000000000, ns % 1000000000};
  controls[SKEWED_CLOCK_READS]++;
  return 0;
}

static int controlled_sync(long call, int file) {
  if (controls[SYNC_FAILS] || controls[SYNC_DELAY_MS]) controls[AFFECTED_SYNCS]++;
  if (controls[SYNC_FAILS]) return errno = EIO, -1;
  // Sleep before the sync, so that the data is not durable during the delay.
  if (controls[SYNC_DELAY_MS]) usleep(controls[SYNC_DELAY_MS] * 1000);
  return syscall(call, file);
}

int fsync(int file) { return controlled_sync(SYS_fsync, file); }
int fdatasync(int file) { return controlled_sync(SYS_fdatasync, file); }
