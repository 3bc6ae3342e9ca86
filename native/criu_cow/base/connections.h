/* Finds and destroys the TCP sockets that nftables table `inet TABLE` lists in its sets conns4 and conns6, whose
 * keys are local address . port . remote address . port. All in the caller's network namespace. */
#ifndef CW_CONNECTIONS_H
#define CW_CONNECTIONS_H

/* Destroy them, orphans included; the table must drop their resets. Does nothing on a kernel without
 * CONFIG_INET_DIAG_DESTROY. */
void cw_connections_end(const char *table);

/* Returns how many are closed but still have data or their FIN to deliver. */
int cw_connections_closing(const char *table);

#endif
