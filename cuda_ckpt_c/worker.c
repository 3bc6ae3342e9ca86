#define _GNU_SOURCE
#include "worker.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define LOOK_MS 100 /* between checks for a stopped process */
#define ORPHAN_SECONDS 1800 /* for a copy whose cw-gpu has died; it only ends a hang */

int cw_not_for_workers = -1;

static double now(void)
{
	struct timespec t;

	clock_gettime(CLOCK_MONOTONIC, &t);
	return (double)t.tv_sec + (double)t.tv_nsec / 1e9;
}

int64_t cw_now_ms(void)
{
	return (int64_t)(now() * 1e3);
}

void cw_nap(void)
{
	struct timespec time = { .tv_nsec = 1000000 };

	nanosleep(&time, NULL);
}

/* A worker that copies has a lock on the process's first arena. The kernel drops it when the worker dies. */
int cw_is_copying(pid_t target)
{
	const struct cw_arena *arena = cw_first_arena(target);
	struct flock lock = { .l_type = F_WRLCK };

	return arena && !fcntl(arena->fd, F_GETLK, &lock) && lock.l_type != F_UNLCK;
}

static void orphaned(int signal)
{
	(void)signal;
	alarm(ORPHAN_SECONDS);
}

static int call(const struct cw_request *request, int *value, pid_t parent)
{
	const struct cw_arena *arena = cw_first_arena(request->pid);

	if (!arena || (request->call != CW_CHECKPOINT && request->call != CW_RESTORE))
		return cw_cuda_call(request, value);
	fcntl(arena->fd, F_SETLKW, &(struct flock){ .l_type = F_WRLCK });
	sigaction(SIGUSR1, &(struct sigaction){ .sa_handler = orphaned, .sa_flags = SA_RESTART }, NULL);
	prctl(PR_SET_PDEATHSIG, SIGUSR1);
	int result = cw_cuda_call(request, value);
	prctl(PR_SET_PDEATHSIG, SIGKILL);
	if (getppid() != parent)
		_exit(1);
	fcntl(arena->fd, F_SETLK, &(struct flock){ .l_type = F_UNLCK });
	return result;
}

static _Noreturn void work(int fd, pid_t parent)
{
	struct cw_request request;

	while (read(fd, &request, sizeof(request)) == sizeof(request)) {
		struct cw_answer answer = { .call = request.call };
		double begun = now();

		answer.result = call(&request, &answer.value, parent);
		answer.outcome = answer.result ? CW_REFUSED : CW_DONE;
		if (answer.result)
			snprintf(answer.name, sizeof(answer.name), "%s", cw_cuda_name(answer.result));
		answer.seconds = now() - begun;
		if (write(fd, &answer, sizeof(answer)) != sizeof(answer))
			break;
	}
	_exit(0);
}

static int start(struct cw_worker *worker)
{
	pid_t parent = getpid();
	int ends[2];

	if (socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, ends))
		return -errno;
	worker->pid = fork();
	if (!worker->pid) {
		prctl(PR_SET_PDEATHSIG, SIGKILL);
		if (getppid() != parent)
			_exit(1);
		/* Our parent relies on EOF on its stdin, and its reader on EOF on its stdout, so neither may
		 * stay open here. Driver output must not reach that stdout either. */
		close(STDIN_FILENO);
		dup2(STDERR_FILENO, STDOUT_FILENO);
		close(ends[0]);
		if (cw_not_for_workers >= 0)
			close(cw_not_for_workers);
		if (cw_first_arena(worker->target))
			prctl(PR_SET_NAME, "cw-arena-copy"); /* `pkill cw-gpu` must not end a copy */
		work(ends[1], parent);
	}
	close(ends[1]);
	worker->fd = ends[0];
	if (worker->pid < 0) {
		close(ends[0]);
		worker->pid = 0;
		return -ENOMEM;
	}
	return 0;
}

/* Returns the signal that killed it, 0 if unknown. We do not wait for a worker that hangs in the kernel; it
 * exits later. */
static int end(struct cw_worker *worker)
{
	int status = 0;
	pid_t found = 0;

	close(worker->fd);
	for (int tries = 0; tries < 1000 && !(found = waitpid(worker->pid, &status, WNOHANG)); tries++)
		cw_nap();
	worker->pid = 0;
	return found > 0 && WIFSIGNALED(status) ? WTERMSIG(status) : 0;
}

static void receive(struct cw_worker *worker, double begun)
{
	struct cw_answer *answer = &worker->answer;
	ssize_t size = read(worker->fd, answer, sizeof(*answer));

	if (size == sizeof(*answer))
		return;
	answer->outcome = CW_CRASHED;
	answer->seconds = now() - begun;
	answer->result = end(worker);
}

/* Replace a worker that died since its last answer: libcuda has its own threads, and the OOM killer may
 * strike. */
static int send_request(struct cw_worker *worker, const struct cw_request *request)
{
	for (int tries = 0; tries < 2; tries++) {
		if (!worker->pid && start(worker))
			return -1;
		if (write(worker->fd, request, sizeof(*request)) == sizeof(*request))
			return 0;
		kill(worker->pid, SIGKILL);
		end(worker);
	}
	return -1;
}

static int unanswered(const struct cw_worker *worker)
{
	return worker->answer.outcome == CW_LATE && worker->pid;
}

size_t cw_run_calls(struct cw_worker *workers, size_t count, const struct cw_request *request, const char *chosen,
	      int64_t limit_ms, int64_t (*stopped_time)(void *whose), void *whose)
{
	const int longest = stopped_time ? LOOK_MS : 60000;
	struct pollfd *wait = calloc(count, sizeof(*wait));
	int64_t deadline = cw_now_ms() + limit_ms;
	double begun = now();
	size_t left = 0, failed = 0;

	for (size_t i = 0; i < count; i++) {
		struct cw_worker *w = &workers[i];
		struct cw_request own = *request;

		if (!chosen[i])
			continue;
		own.pid = w->target;
		w->answer = (struct cw_answer){ .call = request->call, .outcome = CW_LATE };
		/* Start no call that we can't wait for: killing a caller during a restore may lose the
		 * process. */
		if (limit_ms <= 0)
			continue;
		if (!wait || send_request(w, &own))
			w->answer.outcome = CW_CRASHED;
		else
			left++;
	}
	while (left && wait) {
		int64_t rest = deadline - cw_now_ms();

		for (size_t i = 0; i < count; i++)
			wait[i] = (struct pollfd){ unanswered(&workers[i]) && chosen[i] ? workers[i].fd : -1, POLLIN, 0 };
		if (rest <= 0 || (poll(wait, count, (int)(rest > longest ? longest : rest)) < 0 && errno != EINTR))
			break;
		if (stopped_time)
			deadline += stopped_time(whose);
		for (size_t i = 0; i < count; i++)
			if (wait[i].fd >= 0 && wait[i].revents) {
				receive(&workers[i], begun);
				left--;
			}
	}
	for (size_t i = 0; i < count && limit_ms > 0; i++)
		if (chosen[i] && unanswered(&workers[i]))
			kill(workers[i].pid, SIGKILL);
	for (size_t i = 0; i < count; i++) {
		if (!chosen[i])
			continue;
		if (limit_ms > 0 && unanswered(&workers[i])) {
			workers[i].answer.seconds = now() - begun;
			end(&workers[i]);
		}
		failed += workers[i].answer.outcome != CW_DONE;
	}
	free(wait);
	return failed;
}

void cw_stop_workers(struct cw_worker *workers, size_t count)
{
	for (size_t i = 0; i < count; i++)
		if (workers[i].pid)
			kill(workers[i].pid, SIGKILL);
	for (size_t i = 0; i < count; i++)
		if (workers[i].pid)
			end(&workers[i]);
}
