/* See unix_peers.c. */
#ifndef CW_UNIX_PEERS_H
#define CW_UNIX_PEERS_H

/* Record the name that a unix socket is connected to. Any other descriptor is ignored. */
void cw_note_peer_name(int fd);

#endif
