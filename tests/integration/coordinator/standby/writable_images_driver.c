/* Exits with what cw-task foresees about the command in its arguments. */
#include "../../../../native/slurm/task.h"

int main(int argc, char **argv)
{
	return argc > 1 && cw_may_lack_mount_points(argv + 1) ? 3 : 0;
}
