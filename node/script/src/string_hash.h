/*
 * Makes Lua hash every byte of a string. Lua 5.1 samples at most 32, so strings that differ only in an ID collide, and
 * a script that reads many of them takes quadratic time.
 *
 * lua.h includes this file. In lstring.c, `luaS_newlstr` uses the name `step` three times: to declare it, and twice in
 * the loop that samples `str` into `h`. The declaration now sets `h`, and the loop does not run.
 */
#ifdef lstring_c
#include <stdint.h>

static unsigned int hash_all(const char *bytes, size_t len) {
  const uint64_t multiplier = 0x9e3779b97f4a7c15;
  uint64_t hash = len, word;
  for (; len >= sizeof word; bytes += sizeof word, len -= sizeof word) {
    memcpy(&word, bytes, sizeof word);
    hash = (hash ^ word) * multiplier;
    hash ^= hash >> 32;
  }
  for (word = 0; len > 0; len--) word = word << 8 | (unsigned char)bytes[len - 1];
  hash = (hash + word) * multiplier;
  return (unsigned int)((hash ^ hash >> 32) * multiplier >> 32);
}

#define step STEP_AT(__COUNTER__)
#define STEP_AT(use) STEP_NUMBER(use)
#define STEP_NUMBER(use) STEP_##use
#define STEP_0 hashed = (h = hash_all(str, l)), unused
#define STEP_1 (l + 1)
#define STEP_2 0
#endif
