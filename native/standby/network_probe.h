/* Does from inside a pod what the kubelet does for `tcpSocket` and `httpGet`. */
#ifndef CW_NETWORK_PROBE_H
#define CW_NETWORK_PROBE_H

/* Connect to a port of the pod's address, and ask for `path` unless that is NULL. Returns 0 for success, or prints
 * why not and exits with 1. It has no timeout. `headers` are lines `NAME: VALUE`, ended by NULL. */
int cw_probe_port(const char *port, const char *path, char **headers);

#endif
