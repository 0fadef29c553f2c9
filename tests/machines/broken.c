// A program for upgrade tests. It passes the machine agent's check by running PROGRAM, but fails as the daemon BROKEN.
#include <string.h>
#include <unistd.h>

int main(int count, char **args) { return count > 1 && !strcmp(args[1], BROKEN) ? 1 : execv(PROGRAM, args); }
