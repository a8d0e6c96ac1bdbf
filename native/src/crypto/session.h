/* session.h - functions of sessions and replay windows for other files. */
#ifndef WN_SESSION_H
#define WN_SESSION_H

#include "base/datapath.h"

void wn_session_free(wn_session *session);
uint32_t wn_session_generation(const wn_session *session); /* 0: none */
/* Free the memory that a batch used for ciphers. */
void wn_scratch_free(wn_scratch *scratch);
/* Wipe the copies of subkeys that the batches of a data path have; under its write lock. */
void wn_scratch_wipe_all(const wn_datapath *dp);

/* Return one more than the highest number that a window accepted. */
uint64_t wn_window_next(const wn_window *window);
/* Refuse all numbers below `next`, to continue the window of another process. */
void wn_window_resume(wn_window *window, uint64_t next);

#endif
