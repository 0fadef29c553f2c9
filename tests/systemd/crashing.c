// A program for upgrade tests. It runs the packaged program, whose controller then dies after ten seconds.
#include <string.h>
#include <unistd.h>

int main(int count, char **args) {
    if (count > 1 && !strcmp(args[1], "controller")) alarm(10);
    return execv("/usr/bin/drigs", args);
}
