/* Records the peers of unix sockets, which are hidden from criu. unix_peers.c says why. */
#ifndef CW_UNIX_PEERS_H
#define CW_UNIX_PEERS_H

/* Record the name that a unix socket is connected to. Any other descriptor is ignored. */
void cw_note_peer_name(int fd);

#endif
