// Names NCCL's files in /dev/shm after the test process, which can then remove its own. With several ranks on a
// node, NCCL unlinks one of 34 MB only when its communicator is destroyed, so a rank that is killed leaves it behind.
#include <fcntl.h>
#include <sys/random.h>

#include <cerrno>
#include <cstdlib>
#include <cstring>

extern "C" int __real_mkstemp(char* pattern);

extern "C" int __wrap_mkstemp(char* pattern) {
  constexpr char kLetters[] = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789";
  const char* tag = getenv("FAKE_NCCL_SHM_TAG");
  if (!tag || strlen(tag) != 4 || strcmp(pattern, "/dev/shm/nccl-XXXXXX") != 0) return __real_mkstemp(pattern);
  char* name = strchr(pattern, 'X');
  memcpy(name, tag, 4);
  for (int tries = 0; tries < 1000; ++tries) {
    unsigned char dice[2];
    if (getrandom(dice, sizeof(dice), 0) < 0) return -1;
    for (int i = 0; i < 2; ++i) name[4 + i] = kLetters[dice[i] % (sizeof(kLetters) - 1)];
    const int fd = open(pattern, O_RDWR | O_CREAT | O_EXCL, 0600);
    if (fd >= 0 || errno != EEXIST) return fd;
  }
  return -1;
}
