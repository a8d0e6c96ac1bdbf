/* session.h - declares the functions of sessions and replay windows that can be used without the ciphers' headers. */
#ifndef WN_SESSION_H
#define WN_SESSION_H

#include "base/datapath.h"

void wn_session_free(wn_session *session);
uint32_t wn_session_generation(const wn_session *session); /* returns 0 for NULL */
/* Free the memory that a batch used for ciphers. */
void wn_scratch_free(wn_scratch *scratch);
/* Wipe the copies of a datapath's subkeys in the scratch memory of all batches. The caller holds the write lock. */
void wn_scratch_wipe_all(const wn_datapath *dp);

/* Return one more than the highest sequence number that a window has accepted. */
uint64_t wn_window_next(const wn_window *window);
/* Refuse all sequence numbers below `next` from now on, to continue the window of another process. */
void wn_window_resume(wn_window *window, uint64_t next);

#endif
