"""Tests of the benchmark that counts CPU instructions per super-frame with callgrind."""

from __future__ import annotations

import shutil

import pytest

from bench.environment import ROOT
from bench.figures import Figures
from bench.figures.datapath import add_instructions
from bench.instructions.run import CIPHER, InstructionResult, count, parse

OUTPUT = """\
events: Ir
ob=/build/super_frame
fl=seal.c
fn=seal_piece.part.0
10 5
cob=/usr/lib/libIPSec_MB.so.1.3.0
cfn=aes_gcm_enc
calls=2 0
11 7000
12 3
fn=seal_piece'2
10 1

ob=/usr/lib/libIPSec_MB.so.1.3.0
fn=aes_gcm_enc
0 7000

ob=/usr/lib/libc.so.6
fn=pthread_mutex_lock@@GLIBC_2.2.5
70 40
totals: 7049
"""


def test_a_function_counts_without_what_it_calls() -> None:
    assert parse(OUTPUT.splitlines()) == {"seal_piece": 9, CIPHER: 7000, "pthread_mutex_lock": 40}


def test_the_figures_leave_the_cipher_out_and_the_ratio_needs_the_reference() -> None:
    ours = {CIPHER: 900.0, "wn_seal": 10.0, "wn_open": 30.0}
    figures = Figures()
    add_instructions(figures, InstructionResult(ours, {}))
    assert figures.values == {"super_frame_instructions": 40}
    add_instructions(figures, InstructionResult(ours, {CIPHER: 900.0, "wn_seal": 160.0}))
    assert figures.values["super_frame_instructions_over_050"] == 0.25


@pytest.mark.daily
@pytest.mark.timeout(300)
@pytest.mark.skipif(shutil.which("valgrind") is None, reason="needs valgrind")
def test_a_real_run_counts_the_workers_of_both_routers_and_nothing_else() -> None:
    counted = count(ROOT)
    assert {CIPHER, "wn_seal", "wn_open", "wn_take_predicted"} <= counted.keys()
    assert "main" not in counted
