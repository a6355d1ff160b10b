// Preloaded by record_formats.py. Kills the server as soon as it has written a file whose path ends in KILL_AFTER,
// and replaces the machine's boot id, so that no later start takes the page cache of the recording for its own.
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static void kill_if_wanted(const char *path) {
  const char *end = getenv("KILL_AFTER");
  if (end && strlen(path) >= strlen(end) && !strcmp(path + strlen(path) - strlen(end), end)) kill(getpid(), SIGKILL);
}

int rename(const char *from, const char *to) {
  int result = renameat(AT_FDCWD, from, AT_FDCWD, to);
  if (result == 0) kill_if_wanted(to);
  return result;
}

int close(int file) {
  char link[64], path[4096] = {0};
  snprintf(link, sizeof link, "/proc/self/fd/%d", file);
  if (readlink(link, path, sizeof path - 1) > 0) kill_if_wanted(path);
  return syscall(SYS_close, file);
}

int open64(const char *path, int flags, ...) {
  va_list rest;
  va_start(rest, flags);
  int mode = flags & O_CREAT ? va_arg(rest, int) : 0;
  va_end(rest);
  if (!strcmp(path, "/proc/sys/kernel/random/boot_id")) path = "boot_id";
  return openat(AT_FDCWD, path, flags, mode);
}
