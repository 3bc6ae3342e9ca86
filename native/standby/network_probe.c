/* The rules are those that Kubernetes documents for its probes. */
#define _GNU_SOURCE
#include "network_probe.h"

#include "standby.h"

#include <arpa/inet.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>
#include <unistd.h>

/* Admission has the kubelet set it. */
#define ADDRESS_VARIABLE "CW_PROBE_IP"

enum { MOST_REQUESTS = 10, MOST_BODY = 10 * 1024 };

static _Noreturn void fail(const char *what, const char *why)
{
	cw_log("%s: %s", what, why);
	exit(1);
}

static int connect_to(const char *address, const char *port)
{
	struct sockaddr_in ipv4 = { .sin_family = AF_INET, .sin_port = htons((uint16_t)atoi(port)) };
	struct sockaddr_in6 ipv6 = { .sin6_family = AF_INET6, .sin6_port = ipv4.sin_port };
	int is_ipv4 = inet_pton(AF_INET, address, &ipv4.sin_addr);

	if (!is_ipv4 && !inet_pton(AF_INET6, address, &ipv6.sin6_addr))
		fail(ADDRESS_VARIABLE, "it has no IP address");
	int fd = socket(is_ipv4 ? AF_INET : AF_INET6, SOCK_STREAM, 0);
	if (fd < 0 || (is_ipv4 ? connect(fd, (void *)&ipv4, sizeof(ipv4)) : connect(fd, (void *)&ipv6, sizeof(ipv6))))
		fail("the probe can't connect", strerror(errno));
	return fd;
}

/* Return the value in a line `NAME: VALUE`, or NULL if it has another name. */
static const char *value_of(const char *line, const char *name)
{
	size_t size = strlen(name);

	if (strncasecmp(line, name, size) || line[size] != ':')
		return NULL;
	return line + size + 1 + strspn(line + size + 1, " \t");
}

static void send_request(int fd, const char *path, const char *own_host, char **headers)
{
	const char *usual[][2] = { { "Host", own_host }, { "User-Agent", "kube-probe/1" }, { "Accept", "*/*" } };
	FILE *request = fdopen(dup(fd), "w");

	if (!request)
		fail("the probe can't send", strerror(errno));
	fprintf(request, "GET %s%s HTTP/1.1\r\nConnection: close\r\n", *path == '/' ? "" : "/", path);
	for (size_t i = 0; i < sizeof(usual) / sizeof(*usual); i++) {
		char **header = headers;
		while (*header && !value_of(*header, usual[i][0]))
			header++;
		if (!*header)
			fprintf(request, "%s: %s\r\n", usual[i][0], usual[i][1]);
	}
	for (char **header = headers; *header; header++)
		fprintf(request, "%s\r\n", *header);
	fputs("\r\n", request);
	fclose(request);
}

/* Return the status of an answer, and its header `Location` or NULL. Closes the connection. */
static int read_answer(int fd, char **location)
{
	FILE *answer = fdopen(fd, "r");
	char *line = NULL, body[MOST_BODY];
	size_t room = 0, body_size = sizeof(body);
	int status = 0;

	*location = NULL;
	while (status < 200) { /* interim answers */
		if (!answer || getline(&line, &room, answer) < 0 || sscanf(line, "HTTP/%*s %3d", &status) != 1)
			fail("the probe has failed", "there is no HTTP answer");
		while (getline(&line, &room, answer) > 0 && !strchr("\r\n", *line)) {
			const char *value = value_of(line, "Location");
			if (value)
				*location = strndup(value, strcspn(value, "\r\n"));
			value = value_of(line, "Content-Length");
			if (value && strtoul(value, NULL, 10) < sizeof(body))
				body_size = strtoul(value, NULL, 10);
		}
	}
	/* A server would log the reset that unread bytes cause. */
	if (status != 204 && status != 304 && fread(body, 1, body_size, answer) < body_size && ferror(answer))
		fail("the probe has failed", strerror(errno));
	fclose(answer);
	return status;
}

/* Return the path to which a redirect leads, or NULL if it leaves this server. That counts as a success. */
static const char *next_path(const char *path, const char *location, const char *own_host)
{
	char *text;

	if (asprintf(&text, "http://%s/", own_host) > 0 && !strncmp(location, text, strlen(text)))
		return location + strlen(text) - 1;
	if (location[strcspn(location, ":/?")] == ':' || !strncmp(location, "//", 2))
		return NULL;
	if (*location == '/')
		return location;
	const char *slash = memrchr(path, '/', strcspn(path, "?"));
	return asprintf(&text, "%.*s%s", slash ? (int)(slash + 1 - path) : 0, path, location) < 0 ? NULL : text;
}

int cw_probe_port(const char *port, const char *path, char **headers)
{
	const char *address = getenv(ADDRESS_VARIABLE) ?: "";
	char own_host[80], *location;

	if (!path)
		return close(connect_to(address, port));
	snprintf(own_host, sizeof(own_host), strchr(address, ':') ? "[%s]:%s" : "%s:%s", address, port);
	for (int requests = 0; requests < MOST_REQUESTS; requests++) {
		int fd = connect_to(address, port);

		send_request(fd, path, own_host, headers);
		int status = read_answer(fd, &location);
		if (status >= 400) {
			cw_log("the probe has failed with the HTTP status %d", status);
			exit(1);
		}
		if (status < 300 || !location || !(path = next_path(path, location, own_host)))
			return 0;
	}
	fail("the probe has failed", "too many redirects");
}
