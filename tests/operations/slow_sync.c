// Preloaded into a process, delays each `fdatasync` while its working folder has a file called `slow`.
#include <sys/syscall.h>
#include <unistd.h>

// A commit takes three syncs, which is longer than a query for the leader waits. One is too short to cause an election.
#define DELAY_US 700000

int fdatasync(int file) {
    if (access("slow", F_OK) == 0) usleep(DELAY_US);
    return syscall(SYS_fdatasync, file);
}
