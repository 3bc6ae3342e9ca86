/* What null_verbs.c counts: calls that post to a send queue, work requests of both kinds, and polls. */
#pragma once

extern struct null_counts {
	long posts, sends, receives, polls;
} null_counts;
