"""Print the coverage by package, and the largest pieces of src that nothing runs, from the data gathered so far."""

import collections
import itertools
import json
import sys
from pathlib import Path

import coverage

FOLDER = Path("build/coverage")
SOURCE = Path("src/gradquorum")
NUM_PIECES = 30


def read_files():
    """Return the results of each source file. The data files stay, because running processes may still write them."""
    if not any(FOLDER.glob("data.*")):
        sys.exit(f"{FOLDER} has no data; run make coverage")
    measurement = coverage.Coverage(data_file=FOLDER / "data", config_file=False, branch=True)
    measurement.exclude(r"if \S*TYPE_CHECKING:")
    measurement.combine(keep=True)
    measurement.json_report([str(path) for path in SOURCE.rglob("*.py")], outfile=str(FOLDER / "report.json"))
    return json.loads((FOLDER / "report.json").read_text())["files"]


def percent(part, whole):
    return f"{part / whole:.1%}" if whole else "-"


def print_packages(files):
    """Print a row for each package of the top two levels, which includes its subpackages."""
    packages = collections.defaultdict(collections.Counter)
    for path, file in files.items():
        folders = Path(path).parent.relative_to(SOURCE.parent).parts
        counts = {name: value for name, value in file["summary"].items() if isinstance(value, int)}
        for package in {".".join(folders[:depth]) for depth in (1, 2, 3)}:
            packages[package].update(counts)
    print(f"{'package':36} {'lines':>6} {'run':>7} {'branches':>9} {'taken':>7}")
    for package, counts in sorted(packages.items()):
        lines, branches = counts["num_statements"], counts["num_branches"]
        run, taken = percent(counts["covered_lines"], lines), percent(counts["covered_branches"], branches)
        print(f"{package:36} {lines:6} {run:>7} {branches:9} {taken:>7}")


def missed_pieces(files):
    """Yield the size and place of each sequence of statements that never ran."""
    for path, file in files.items():
        missing = set(file["missing_lines"])
        functions = {line: name for name, function in file["functions"].items() for line in function["missing_lines"]}
        for is_missing, group in itertools.groupby(sorted([*missing, *file["executed_lines"]]), missing.__contains__):
            if is_missing:
                lines = list(group)
                yield len(lines), f"{path}:{lines[0]}-{lines[-1]} {functions.get(lines[0], '')}"


def main():
    files = read_files()
    print_packages(files)
    print("\nThe largest pieces that nothing runs, in statements:")
    for size, place in sorted(missed_pieces(files), reverse=True)[:NUM_PIECES]:
        print(f"{size:5}  {place}")


if __name__ == "__main__":
    main()
