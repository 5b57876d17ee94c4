"""The examples' reader of WordNet reads every noun, or says where and why it cannot."""

import gzip

import pytest

from examples.wordnet_data import Noun, read_kinds, read_nouns

LICENSE = "  1 This software and database is being provided to you  \n  2   \n"
ANIMAL = "00000001 03 n 01 animal 0 001 ~ 00000002 n 0000 | a being  \n"
DOG = "00000002 05 n 02 dog 0 hound 1 001 @ 00000001 n 0000 | a pet  \n"
CLEAN = LICENSE + ANIMAL + DOG

SAVED = {
    "clean": CLEAN,
    "Windows": "\ufeff" + CLEAN.replace("\n", "\r\n"),
    "blank lines": "\n" + CLEAN.replace("\n", "\n\t\n"),
    "no trailing spaces": "\n".join(map(str.rstrip, CLEAN.splitlines())),
    "no license": "\ufeff" + ANIMAL + DOG,
    "indented nouns": f"{LICENSE}  {ANIMAL}  {DOG}",
}


@pytest.mark.parametrize("form", SAVED)
def test_file_reads_like_a_clean_one(tmp_path, form):
    (path := tmp_path / "data.noun").write_bytes(SAVED[form].encode())
    assert read_nouns(path) == [
        Noun("00000001", "animal", 3, [], "a being"),
        Noun("00000002", "dog", 5, ["00000001"], "a pet"),
    ]
    assert read_kinds(path) == {"animal.00000001": set(), "dog.00000002": {"animal.00000001"}}


def test_missing_file_error_says_what_to_install(tmp_path):
    with pytest.raises(SystemExit, match="install wordnet-base"):
        read_nouns(tmp_path / "data.noun")


DAMAGED = {
    "index.noun": (LICENSE + "dog n 1 1 @ 1 0 02084071\n", "line 3: expected WordNet's file data.noun"),
    "data.verb": (LICENSE + "00001740 29 v 01 breathe 0 000 | draw air\n", "line 3: .* got '00001740 29 v"),
    "cut line": (LICENSE + ANIMAL + DOG[:30], "line 4: .* one noun on each line"),
    "joined lines": (LICENSE + ANIMAL.rstrip() + DOG, "line 3: .* one noun on each line"),
    "wrapped line": (CLEAN + "  2 or more\n", "line 5: .* got '  2 or more'"),
    "lost pointer": (CLEAN.replace("@ 00000001 n 0000 ", ""), "line 4: "),
    "repeated noun": (CLEAN + DOG, "line 5: expected each noun once, got 00000002 again"),
    "lost noun": (LICENSE + DOG, "is incomplete: it refers to the noun 00000001"),
    "only the license": (LICENSE, "got no nouns"),
    "UTF-16": (CLEAN.encode("utf-16"), "in UTF-8"),
    "unmarked UTF-16": (CLEAN.encode("utf-16-le"), "line 1: .* in UTF-8"),
    "gzip": (gzip.compress(CLEAN.encode()), "unpacked"),
}


@pytest.mark.parametrize("form", DAMAGED)
def test_error_names_the_file_and_the_cause(tmp_path, form):
    content, words = DAMAGED[form]
    (path := tmp_path / "nouns.txt").write_bytes(content.encode() if isinstance(content, str) else content)
    with pytest.raises(SystemExit, match=f"nouns.txt.*{words}"):
        read_kinds(path)
