#ifndef CW_STORAGE_EXPORT_H
#define CW_STORAGE_EXPORT_H

/* Marks a function that Python calls. All others are hidden. */
#define CW_EXPORT __attribute__((visibility("default")))

#endif
