/* The first process of a pod: it holds the pod's namespaces until it is told to stop. */
#include <signal.h>
#include <unistd.h>

int main(void)
{
    signal(SIGTERM, _exit);
    signal(SIGINT, _exit);
    for (;;)
        pause();
}
