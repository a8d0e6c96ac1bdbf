"""Sample spellings of one ``weft.env`` file, all of which must parse to ``WORDS``."""

WORDS = ["h2", "--nickname=a b"]
#: systemd reads these as intended.
PLAIN = [
    b'WEFT_ARGS="h2 --nickname=a\\\\ b"\n',  # as released versions write it
    b'  --left-over"\nWEFT_ARGS="h2 --nickname=a\\\\ b"\n',  # the same, over two earlier lines
    b"WEFT_ARGS=h2 --nickname='a b'",
    b"# caf\xe9\r\n; it's\r\n\tWEFT_ARGS = 'h2 --nickname=\"a b\"'  \r\n",
    b"A=1\rWEFT_ARGS=h2 '--nickname=a b'\r",
    b"WEFT_ARGS=\"h2 \\\n  --nickname='a b'\"\nexport WEFT_ARGS\n",
    b"WEFT_ARGS=\"\n  h2\n  --nickname='a b'\n\"\n",
    b"WEFT_ARGS=h2 \\\n  --nickname='a b'\n",
    b"WEFT_ARGS=\"h2 --nickname='a b'\n",
    b"WEFT_ARGS=h3\nWEFT_ARGS=h2 --nickname='a b'\n",
    b"#WEFT_ARGS=h3 \\\n --no-dns\nWEFT_ARGS=h2 --nickname='a b'\n",
]
#: systemd alone does not.
TYPED = [
    b"export WEFT_ARGS=\"h2 --nickname='a b'\"\n",
    b"\xef\xbb\xbfWEFT_ARGS=\"h2 --nickname='a b'\"\r\n",
    b"\xef\xbb\xbf# a=\"\nWEFT_ARGS=h2 --nickname='a b'\n",
    b"WEFT_ARGS=\"h2 --nickname='a b'\"  # it's ours\n",
    b"WEFT_ARGS=h2 --nickname='a b' #--no-dns\n",
    b"WEFT_ARGS=\"h2 \\\r\n  --nickname='a b'\"\r\n",
    b"WEFT_ARGS=h2 \\\r\n  --nickname='a b'\r\n",
]
#: Options that need every kind of quoting.
AWKWARD = ["--nickname=a 'b' \"c\" $d \\e `f` # %g \u201ch\u201d", "--ipalloc-range=", "[::1]:1"]
