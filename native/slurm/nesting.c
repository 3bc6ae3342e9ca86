/* Puts a second, inner cw-task in front of the command of each Apptainer container that a task starts.
 *
 * Only what runs in the container can be taken. So the outer cw-task stays Slurm's task, and the inner one is the
 * parent of the tree. All is in one variable, APPTAINER_MOUNT: a script that replaces it only loses its protection.
 * The inner one gets its settings over a socket of the outer one, which thereby counts the containers.
 */
#define _GNU_SOURCE
#include "task.h"

#include "added_variables.h"
#include "opt_out.h"

#include <libgen.h>
#include <limits.h>
#include <poll.h>
#include <stddef.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/un.h>

#define MOUNT_VARIABLE "APPTAINER_MOUNT"
/* The name of the outer cw-task's abstract socket, and the container's image. Apptainer removes the prefix. */
#define OUTER_VARIABLE STATE_VARIABLE "_OUTER"
#define FOR_CONTAINER  "APPTAINERENV_"

enum { VERSION = 1, QUESTION_MS = 1000, ANSWER_MS = 30000 };

/* What cw_variable() is asked for, and `--cleanenv` removes. */
static const char *const passed_on[] = { STATE_VARIABLE, "SLURM_JOB_ID", "SLURM_STEP_ID", "SLURM_RESTART_COUNT", "SLURMD_NODENAME",
					 "SLURM_JOB_NUM_NODES", "SLURM_STEP_NUM_NODES", REQUEST_VARIABLE, PLUGINS_VARIABLE,
					 CW_WITHOUT_VARIABLE, CW_ONCE_VARIABLE };

/* The outer one's answer: "VERSION BATCH RESTARTS RANK SIZE CONTAINER WAITS STAMP", and NAME=VALUE. Each ends in NUL. */
static char answer[8192];

const char *cw_variable(const char *name)
{
	size_t length = strlen(name);

	for (const char *text = answer; *text; text += strlen(text) + 1)
		if (!strncmp(text, name, length) && text[length] == '=')
			return text + length + 1;
	return getenv(name) ?: "";
}

static int is_own_user(int connection)
{
	struct ucred peer;

	return !getsockopt(connection, SOL_SOCKET, SO_PEERCRED, &peer, &(socklen_t){ sizeof(peer) }) && peer.uid == geteuid();
}

static ssize_t receive(int connection, char *buffer, size_t room, int milliseconds)
{
	struct pollfd ready = { connection, POLLIN, 0 };

	return poll(&ready, 1, milliseconds) == 1 ? recv(connection, buffer, room, MSG_DONTWAIT) : -1;
}

/* -- outside the container ------------------------------------------------------------------------------ */

int cw_await_containers(const struct task *task)
{
	char self[PATH_MAX] = "", *mounts, *script;
	struct sockaddr_un address = { AF_UNIX, "" };
	socklen_t length = sizeof(address) - 1;

	/* Apptainer fails if a source is missing, and prefers this variable to SINGULARITY_MOUNT. */
	if (getenv(MOUNT_VARIABLE) || getenv("SINGULARITY_MOUNT") || access(AGENT_FOLDER, X_OK) ||
	    readlink("/proc/self/exe", self, sizeof(self) - 1) < 0 || strpbrk(dirname(self), " ,:\"\n") ||
	    asprintf(&script, "%s/apptainer.sh", self) < 0 || access(script, R_OK))
		return -1;
	if (cw_may_lack_mount_points(task->command)) {
		memfd_create("cw-task-spares-writable", MFD_CLOEXEC); /* for the agent's reason (obstacles.py) */
		return -1;
	}
	int listener = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
	/* The kernel chooses the name (unix(7), autobind). */
	if (bind(listener, (struct sockaddr *)&address, sizeof(sa_family_t)) || listen(listener, SOMAXCONN) ||
	    getsockname(listener, (struct sockaddr *)&address, &length) ||
	    asprintf(&mounts, "src=%s,dst=" INNER_FOLDER ",ro\nsrc=" AGENT_FOLDER ",dst=" INNER_AGENT_FOLDER ",ro\n"
			      "src=%s,dst=" INNER_SCRIPT ",ro", self, script) < 0) {
		close(listener);
		return -1;
	}
	cw_add_variable(MOUNT_VARIABLE, mounts);
	cw_add_variable(FOR_CONTAINER OUTER_VARIABLE, address.sun_path + 1);
	return listener;
}

void cw_answer_container(const struct task *task, int listener, unsigned waiting)
{
	static unsigned count;
	char image[PATH_MAX] = "", stamp[CW_STAMP_BYTES], *text = NULL;
	size_t size;
	int inner = accept4(listener, NULL, NULL, SOCK_CLOEXEC);
	FILE *out;

	if (is_own_user(inner) && receive(inner, image, sizeof(image) - 1, QUESTION_MS) > 0 &&
	    (out = open_memstream(&text, &size))) {
		count++;
		cw_stamp_image(image, stamp);
		fprintf(out, "%d %d %u %u %u %u %d %s%c", VERSION, task->is_batch, task->restarts, task->rank, task->size, count,
			count == waiting, stamp, '\0');
		for (size_t i = 0; i < sizeof(passed_on) / sizeof(*passed_on); i++)
			fprintf(out, "%s=%s%c", passed_on[i], cw_variable(passed_on[i]), '\0');
		if (!fclose(out))
			send(inner, text, size, MSG_DONTWAIT | MSG_NOSIGNAL);
		free(text);
	}
	close(inner);
}

/* -- inside --------------------------------------------------------------------------------------------- */

/* The outer one has preloaded our libraries from a folder that the container may lack. */
static void forget_outer_libraries(void)
{
	char *rest = strdupa(cw_variable("LD_PRELOAD")), *kept = strdupa(rest);
	int has_ours = 0;

	*kept = '\0';
	for (char *library; (library = strsep(&rest, ": "));)
		if (strstr(library, "/libcwnccl.so") || strstr(library, "/libcwclock.so"))
			has_ours = 1;
		else if (*library)
			strcat(*kept ? strcat(kept, ":") : kept, library);
	if (has_ours)
		*kept ? setenv("LD_PRELOAD", kept, 1) : unsetenv("LD_PRELOAD");
}

int cw_is_inner(void)
{
	return getenv(OUTER_VARIABLE) != NULL;
}

int cw_ask_outer(struct task *task)
{
	struct sockaddr_un address = { AF_UNIX, "" };
	const char *image = cw_variable("APPTAINER_CONTAINER");
	int version = 0, stamp = 0, outer = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);

	snprintf(address.sun_path + 1, sizeof(address.sun_path) - 1, "%s", cw_variable(OUTER_VARIABLE));
	socklen_t length = (socklen_t)(offsetof(struct sockaddr_un, sun_path) + 1 + strlen(address.sun_path + 1));
	unsetenv(OUTER_VARIABLE);
	forget_outer_libraries();
	/* cw-standby protects its job itself. */
	if (!strstr(task->command[0], "/cw-standby") && !connect(outer, (struct sockaddr *)&address, length) &&
	    is_own_user(outer) && send(outer, image, strlen(image) + 1, MSG_NOSIGNAL) > 0)
		receive(outer, answer, sizeof(answer) - 2, ANSWER_MS);
	close(outer);
	int fields = sscanf(answer, "%d %d %u %u %u %u %d %n", &version, &task->is_batch, &task->restarts, &task->rank,
			    &task->size, &task->container, &task->inner_waits, &stamp);
	task->image = answer + stamp;
	return fields == 7 && version == VERSION;
}
