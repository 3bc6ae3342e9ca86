/* Opens, as root, paths that a user may have replaced. All functions return a descriptor, or -1 with errno set. */
#ifndef CW_SAFE_OPEN_H
#define CW_SAFE_OPEN_H

/* open(2), but ELOOP if any part of the path is a symbolic link. New files are 0600. */
int cw_open_linkless(const char *path, int flags);

/* Open or create a log for appending, without links and without waiting at a FIFO. */
int cw_open_log(const char *path);

/* Open the file of `given` once more for reading, by its name; ESTALE if that now leads elsewhere. */
int cw_open_again(int given, const char *path);

#endif
