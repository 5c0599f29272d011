"""Steps that run again find the script's files as they did the first time, or are refused."""

import errno
import json
import os
import pickle
import shutil
import signal
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path

import numpy
import pytest
import safetensors.torch
import torch

from resilient.core.files import backup, journal, notes, reads
from resilient.core.files.known import MAX_FILES, KnownFiles
from resilient.core.files.operations import notify
from resilient.core.files.tracker import ROUTINE_STEPS, SET_UP, FileTracker
from resilient.core.places import DiskPlace
from resilient.core.protocol.model import Version
from resilient.core.transient_errors import transient_cause_of
from resilient.errors import CheckpointUnreadable, ConfigError
from tests.support.waiting import ENDLESS_S, wait_until


class Rank:
    """One rank and its node. Each call of `begin` stands for a new process."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._generation = directory, -1
        self.step, self.is_repeating, self.is_confirmed = 0, False, True
        self.backup: DiskPlace | None = None
        self._records: dict[int, bytes] = {}

    def begin(self, step: int = 0, set_up: Callable[[], object] = list) -> None:
        if self._generation >= 0:
            self.tracker.close()
        self._generation += 1
        self.tracker = FileTracker(
            self, self._directory, generation=self._generation, rank=0, local_rank=0
        )
        self.step = SET_UP.step
        self.tracker.begin_set_up(())
        set_up()
        self.step = step
        self.tracker.known = known = KnownFiles(self._records.get(step, b""))
        backed_up, lost_reads = [], []
        if self.backup is not None:
            self.tracker.backup = backup.Backup(self.backup.put, 0, str(self.backup))
            backed_up, lost_reads = notify(lambda: backup.read_backup(self.backup, Version(step)))
        changes = self.tracker.go_back(Version(step), backed_up)
        self.tracker.begin_steps(Version(step), changes, known.differences(), lost_reads)

    def begin_on_new_node(self, step: int) -> None:
        self._directory = self._directory.with_name(f"node-{self._generation}")
        self.begin(step)

    def run(self, steps: range, body: Callable[[int], object]) -> list[int]:
        """Return the steps that have asked for a checkpoint."""
        wishes = []
        for self.step in steps:
            body(self.step)
            self.tracker.end_step()
            self._records[self.step + 1] = self.tracker.record()
            wishes += [self.step] * (self.tracker.wanted_step == self.step + 1)
        return wishes

    def version(self) -> Version:
        return Version(self.step)

    def repeats_code(self) -> bool:
        return self.is_repeating

    def follows_record(self) -> bool:
        return False

    def before_replacing(self) -> bool:
        return self.is_confirmed

    def refuse(self, error: ConfigError) -> None:
        raise error


@pytest.fixture
def rank(tmp_path, monkeypatch) -> Iterator[Rank]:
    (tmp_path / "run").mkdir()
    monkeypatch.chdir(tmp_path / "run")
    (rank := Rank(tmp_path / "node")).begin()
    yield rank
    rank.tracker.close()


@pytest.fixture
def backed_up(rank, tmp_path, monkeypatch) -> Rank:
    """A rank that has the time to store each entry before its operation."""
    monkeypatch.setattr(backup, "_MAX_WAIT_S", ENDLESS_S)
    rank.backup = DiskPlace(str(tmp_path / "backup"))
    rank.begin()
    return rank


@pytest.fixture
def no_copies(monkeypatch):
    monkeypatch.setattr(reads, "MAX_COPY_BYTES", 0)
    monkeypatch.setattr("resilient.core.files.known.MAX_CONTENT_BYTES", 0)


def in_thread(function: Callable[[], object]) -> None:
    """Stand for another program."""
    (thread := threading.Thread(target=function)).start()
    thread.join()


def save_atomically(number: int, path: str) -> None:
    torch.save(number, f"{path}.tmp")
    os.replace(f"{path}.tmp", path)


FORMATS = {
    "torch": (lambda number, path: torch.save(number, path), lambda path: torch.load(path)),
    "mapped": (
        lambda number, path: torch.save(torch.tensor(number), f=path),
        lambda path: torch.load(f=path, mmap=True).item(),
    ),
    "renamed": (save_atomically, lambda path: torch.load(path)),
    "safetensors": (
        lambda number, path: safetensors.torch.save_file({"x": torch.tensor(number)}, path),
        lambda path: safetensors.torch.load_file(path)["x"].item(),
    ),
    "numpy": (lambda number, path: numpy.save(path, number), lambda path: numpy.load(path)),
    "pickle": (
        lambda number, path: Path(path).write_bytes(pickle.dumps(number)),
        lambda path: pickle.loads(Path(path).read_bytes()),
    ),
}


def back_to_best(name: str, seen: list[int]) -> Callable[[int], None]:
    save, load = FORMATS[name]

    def body(step: int) -> None:
        if step % 20 == 0:
            save(step, "best.npy")
        elif step % 20 == 10:
            seen.append(load("best.npy"))

    return body


@pytest.mark.parametrize("name", FORMATS)
def test_a_repeated_step_reads_what_it_has_read_the_first_time(rank, name):
    body = back_to_best(name, seen := [])
    assert rank.run(range(45), body) == [10, 20, 30, 40]
    for _ in range(2):  # the second fault comes before the file is written again
        rank.begin(5)
        rank.run(range(5, 15), body)
    rank.run(range(15, 55), body)
    assert seen == [0, 20, 0, 0, 20, 40]


@pytest.mark.parametrize("name", FORMATS)
def test_a_file_without_a_copy_is_refused_until_it_is_written_again(rank, name, no_copies):
    body = back_to_best(name, seen := [])
    rank.run(range(25), body)
    rank.begin(5)
    with pytest.raises(ConfigError, match=r"best\.npy in step 10, but step 20 had already written"):
        rank.run(range(5, 15), body)
    rank.begin(15)
    rank.run(range(15, 35), body)
    assert seen == [0, 20]


def save_large(number: int, path: str) -> None:
    torch.save(torch.full([100_000], number), path)


@pytest.mark.parametrize("name", FORMATS)
def test_the_checkpoint_has_a_small_file_that_a_lost_node_has_replaced(rank, name):
    rank.run(range(45), body := back_to_best(name, seen := []))
    for _ in range(2):
        rank.begin_on_new_node(25)
        rank.run(range(25, 35), body)
    rank.run(range(35, 55), body)
    assert seen == [0, 20, 20, 20, 40]


def test_a_large_file_that_a_lost_node_has_replaced_is_refused_until_it_is_accepted(rank):
    rank.run(range(1), lambda _: (save_large(0, "best.pt"), torch.load("best.pt")))
    rank.run(range(1, 2), lambda _: [Path(f"{i}.png").touch() for i in range(MAX_FILES)])
    rank.run(range(2, 4), lambda step: step == 3 and save_large(step, "best.pt"))
    for step in 2, 3:  # the checkpoints after the recovery know the file, too
        rank.begin_on_new_node(step)
        with pytest.raises(ConfigError, match="had already been replaced") as raised:
            torch.load("best.pt")
        rank.run(range(step, step + 1), lambda _: Path("other").touch())
    subprocess.run(str(raised.value).split("`")[1], shell=True, check=True)
    rank.begin_on_new_node(2)
    assert torch.load("best.pt")[0] == 3


def test_a_new_start_reads_copied_files_logs_and_the_files_of_others(rank):
    def body(_: int) -> None:
        save_large(0, "best.pt")
        Path("log").write_text("first")
        Path("old").touch()
        Path("orders").read_text()

    in_thread(lambda: Path("orders").write_text("first"))
    rank.run(range(1), body)
    rank.tracker.close()
    for name in "log", "orders", "flag":
        with open(name, "a") as file:
            file.write(" second")
    os.remove("old")
    for name in "best.pt", "orders":
        os.utime(name, (1, 1))
    rank.begin_on_new_node(1)
    assert torch.load("best.pt")[0] == 0 and Path("flag").read_text() == " second"
    assert Path("log").read_text() == Path("orders").read_text() == "first second"
    os.remove("old")  # an abandoned step may have deleted it


def with_unknown_writer(seen: list[str]) -> Callable[[int], None]:
    def body(step: int) -> None:
        if step % 20 == 0:
            subprocess.run(f"echo {step:0{step + 1}} > new; mv new best", shell=True, check=True)
        elif step % 20 == 10:
            seen.extend(Path("best").read_text() for _ in range(2))

    return body


def test_a_repeated_step_reads_the_same_although_another_process_has_written_the_file(rank):
    rank.run(range(25), body := with_unknown_writer(seen := []))
    for _ in range(2):
        rank.begin(5)
        rank.run(range(5, 25), body)
    rank.run(range(25, 35), body)
    assert list(map(int, seen)) == [0] * 6 + [20] * 2


def test_a_large_file_of_another_process_is_refused_until_it_is_written_again(rank, no_copies):
    rank.run(range(35), body := with_unknown_writer(seen := []))
    rank.begin(5)
    with pytest.raises(ConfigError, match="best in step 10, but this file had already been"):
        rank.run(range(5, 15), body)
    rank.begin(15)
    rank.run(range(15, 25), body)
    rank.begin(25)  # step 30 has read the file of an abandoned step 20
    rank.run(range(25, 35), body)
    assert list(map(int, seen)) == [0] * 2 + [20] * 4


def test_a_new_node_reads_the_same_although_another_process_has_written_the_file(backed_up):
    backed_up.run(range(25), body := with_unknown_writer(seen := []))
    for _ in range(2):
        backed_up.begin_on_new_node(5)
        backed_up.run(range(5, 15), body)
    backed_up.run(range(15, 35), body)
    assert list(map(int, seen)) == [0] * 6 + [20] * 2


def test_a_new_node_refuses_a_large_file_of_another_process(backed_up, no_copies):
    backed_up.run(range(25), body := with_unknown_writer(seen := []))
    backed_up.begin_on_new_node(5)
    with pytest.raises(ConfigError, match=r"best in step 10.*remove .*/backup"):
        backed_up.run(range(5, 15), body)
    backed_up.backup.clear()
    backed_up.begin_on_new_node(5)
    backed_up.run(range(5, 15), body)
    assert list(map(int, seen)) == [0, 0, 20, 20]


def test_the_backup_lacks_the_content_of_another_program_s_private_file(backed_up, tmp_path):
    def write(name: str) -> None:
        Path(name).write_text(f"content of {name}")
        os.chmod(name, 0o600)

    write("own")
    in_thread(lambda: write("token"))
    backed_up.run(range(1), lambda _: [Path(name).read_text() for name in ("own", "token")])
    other_rank = backup.Backup(backed_up.backup.put, 1)
    own = str(Path("own").absolute())
    other_rank.add_read(reads.Read(own, Version(0), notify(journal.stamp_of, own), False), None)
    other_rank.close()
    backed_up.tracker.close()
    assert all(b"content of token" not in it.read_bytes() for it in tmp_path.glob("backup/*"))
    os.remove("own"), os.remove("token")
    _, lost = backup.read_backup(backed_up.backup, Version(0))
    contents = {Path(one.read.path).name: one.content for one in lost}
    assert contents == {"own": b"content of own", "token": None}


@pytest.mark.parametrize("first", [0, 250])
def test_a_new_node_knows_which_files_the_lost_steps_have_created_and_deleted(backed_up, first):
    def body(step: int) -> None:
        seen[step] = [name for name in ("early", "large", "late", "lock") if os.path.exists(name)]
        match step - first:
            case 0:
                Path("early").write_text("small"), save_large(0, "large"), Path("lock").touch()
            case 1:
                os.remove("lock")
            case 7:
                assert Path("early").read_text() == "small"
            case 8:
                os.remove("early"), os.remove("large"), Path("late").touch(), Path("lock").touch()

    seen: dict[int, list[str]] = {}
    backed_up.run(range(first, first + 10), body)
    expected = dict(seen)
    for end in 7, 10, 10:
        backed_up.begin_on_new_node(first + 5)
        backed_up.run(range(first + 5, first + end), body)
        assert seen == expected


def test_a_file_that_the_user_has_deleted_between_two_starts_is_missing(backed_up):
    backed_up.run(range(2), lambda step: save_large(step, f"{step}.pt"))
    in_thread(lambda: os.remove("0.pt"))
    backed_up.begin_on_new_node(2)
    assert not os.path.exists("0.pt") and os.path.exists("1.pt")


def test_a_repeated_step_does_not_wait_for_ever_for_a_deletion(rank):
    rank.run(range(2), lambda step: os.remove("lock") if step else Path("lock").touch())
    rank.begin(1)
    assert [os.path.exists("lock") for _ in range(reads.MAX_COUNT + 1)][-2:] == [True, False]


def test_a_backup_that_hangs_does_not_stop_the_steps(monkeypatch):
    monkeypatch.setattr(backup, "_MAX_WAIT_S", 0.001)
    is_back, written = threading.Event(), dict[str, bytes]()
    writer = backup.Backup(lambda name, data: is_back.wait() and written.update({name: data}), 0)
    for step in range(1000):
        writer.add_changes([journal.Change(str(step), journal.Kind.WRITTEN, Version(step))])
    is_back.set()
    writer.close()
    wait_until(lambda: len(written) == 4, "all segments", lambda: list(written))


def test_a_write_of_the_backup_that_fails_is_repeated(monkeypatch):
    def put(name: str, data: bytes) -> None:
        attempts.append((name, data))
        if len(attempts) < 3:
            raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(backup, "_RETRY_S", 0.001)
    attempts: list[tuple[str, bytes]] = []
    writer = backup.Backup(put, 0)
    writer.add_changes([journal.Change("best", journal.Kind.WRITTEN, Version(0))])
    writer.close()
    wait_until(lambda: len(attempts) == 3, "the third attempt", lambda: attempts)
    assert len(set(attempts)) == 1


@pytest.mark.parametrize("hangs", [False, True])
def test_a_backup_that_cannot_be_read_is_an_outage_only_if_it_is_needed(monkeypatch, hangs):
    class BrokenPlace(DiskPlace):
        def names(self) -> list[str]:
            is_over.wait(ENDLESS_S if hangs else 0)
            raise OSError(errno.EIO, "Input/output error")

    for name in "_READ_WAIT_S", "_NEEDED_READ_WAIT_S":
        monkeypatch.setattr(backup, name, 0.001 if hangs else ENDLESS_S)
    place, is_over = BrokenPlace("/backup"), threading.Event()
    assert backup.wait_for_backup(place, Version(5), is_needed=False) == ([], [])
    with pytest.raises(CheckpointUnreadable, match=r"/backup.*cannot be read") as raised:
        backup.wait_for_backup(place, Version(5), is_needed=True)
    is_over.set()
    assert transient_cause_of(raised.value)


def test_only_the_nodes_of_the_last_steps_have_all_journals(tmp_path):
    def begin(generation: int, names: str) -> bool:
        nodes = [journal.Attendance.read(tmp_path / name) for name in names]
        for name in names:
            (tmp_path / name).mkdir(exist_ok=True)
            journal.Attendance(generation, len(names)).write(tmp_path / name)
        return journal.has_all_journals(nodes)

    # A node is replaced, the old one returns, one is lost, and one is added.
    plans = "ab", "ba", "ac", "ab", "ab", "a", "a", "ad"
    found = [begin(*plan) for plan in enumerate(plans)]
    assert found == [False, True, False, False, True, False, True, False]


@pytest.mark.parametrize(
    ("num_steps", "saves_again", "is_refused"),
    [(3, False, True), (3, True, False), (9, False, False)],
)
def test_a_save_after_a_collective_counts_only_after_a_vote(
    backed_up, num_steps, saves_again, is_refused
):
    """With wrong values, the script may take a step for the best one that is not."""
    backed_up.is_confirmed = False
    backed_up.run(range(num_steps), lambda step: step in (0, 2) and torch.save(step, "best.pt"))
    backed_up.begin_on_new_node(1)
    backed_up.run(range(1, 9), lambda step: step == 2 and saves_again and torch.save(2, "best.pt"))
    with pytest.raises(ConfigError, match="wrong values") if is_refused else nullcontext():
        backed_up.tracker.check_end()


def test_a_repeated_step_does_not_wait_for_ever_for_another_program(rank):
    in_thread(lambda: Path("server").write_text("busy"))
    assert Path("server").read_text() == "busy"
    in_thread(lambda: Path("server").write_text("ready"))
    rank.begin(0)
    assert [Path("server").read_text() for _ in range(2)] == ["busy", "ready"]


def count(step: int) -> None:
    path = Path("status.json")
    number = json.loads(path.read_text()) if path.exists() else 0
    assert number == step
    path.write_text(json.dumps(number + 1))
    assert json.loads(path.read_text()) == step + 1


@pytest.mark.parametrize("restored", [0, 1, ROUTINE_STEPS + 7])
def test_a_status_file_stays_right_without_a_checkpoint_in_each_step(rank, restored):
    wishes = rank.run(range(ROUTINE_STEPS + 10), count)
    assert wishes == [0, 1, ROUTINE_STEPS, ROUTINE_STEPS + 1]  # for the read and for the write
    for _ in range(2):
        rank.begin(restored)
        rank.run(range(restored, restored + 5), count)


def test_a_status_file_does_not_fill_the_disk(rank, tmp_path, monkeypatch):
    monkeypatch.setattr(reads, "MAX_READS", 10)
    monkeypatch.setattr(journal, "_MAX_OBSOLETE_LINES", 10)
    rank.run(range(100), count)
    assert len(os.listdir(tmp_path / "node/reads-0")) == 10
    assert len((tmp_path / "node/0-0.jsonl").read_text().splitlines()) < 15
    rank.begin(95)
    rank.run(range(95, 105), count)


def test_logs_and_temporary_files_need_no_checkpoint(rank):
    def body(step: int) -> None:
        with open("log.txt", "a") as log, open(os.devnull, "w") as nowhere:
            print(Path("/proc/self/stat").read_text(), file=log)
            print(step, file=nowhere)
        with tempfile.TemporaryDirectory(dir=".") as directory:
            torch.save(step, f"{directory}/weights.pt")
            os.rename(f"{directory}/weights.pt", f"sample-{step}.pt")
        with tempfile.NamedTemporaryFile(dir=".") as file:
            torch.save(step, file.name)

    assert rank.run(range(0, 30, 10), body) == []


def test_the_files_of_other_programs_are_never_refused(rank):
    def body(step: int) -> None:
        try:
            seen.append(Path("flag").read_text())
        except FileNotFoundError:
            return
        os.remove("flag")

    seen: list[str] = []
    rank.run(range(3), body)
    in_thread(lambda: Path("flag").write_text("first"))
    rank.run(range(3, 5), body)
    rank.begin(1)
    rank.run(range(1, 2), body)
    in_thread(lambda: Path("flag").write_text("second"))
    rank.run(range(2, 5), body)
    assert seen == ["first", "second"]


def test_an_unknown_writer_gets_a_checkpoint_at_the_read_and_at_the_deletion(rank):
    in_thread(lambda: Path("weights").write_bytes(bytes(8)))
    assert rank.run(range(10, 11), lambda _: Path("weights").read_bytes()) == [10]
    assert rank.run(range(20, 21), lambda _: os.remove("weights")) == [20]


def rotate_files(step: int) -> Iterator[object]:
    yield torch.save(step, f"{step}.pt")
    yield step and os.remove(f"{step - 1}.pt")


def rotate_directories(step: int) -> Iterator[object]:
    yield os.makedirs(f"{step}/model")
    yield Path(f"{step}/model/weights").write_text(str(step))
    yield step and shutil.rmtree(str(step - 1))


def move_directories(step: int, move: Callable[[str, str], object] = os.rename) -> Iterator[object]:
    yield Path("unfinished").mkdir()
    yield Path("unfinished/weights").write_text(str(step))
    yield move("unfinished", str(step))


def keep_previous(step: int) -> Iterator[object]:
    yield step and Path("last").rename("previous")
    yield Path("last").write_text(str(step))


def link_newest(step: int) -> Iterator[object]:
    with open(str(step), "x") as file:
        yield file.write(str(step))
    yield step and os.remove("newest")
    yield os.symlink(str(step), "newest")


HABITS = {
    "files": rotate_files,
    "directories": rotate_directories,
    "renamed directories": move_directories,
    "moved directories": lambda step: move_directories(step, shutil.move),
    "previous": keep_previous,
    "links": link_newest,
}


def content() -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in Path().rglob("*")}


@pytest.mark.parametrize("name", HABITS)
@pytest.mark.parametrize("restored", [0, 1, 2])
@pytest.mark.parametrize("num_operations", [1, 2, 3])
def test_a_step_may_repeat_its_changes(rank, name, restored, num_operations, tmp_path):
    """The fault comes in step 2, after some of its operations."""

    def body(step: int) -> None:
        list(HABITS[name](step))

    rank.run(range(2), body)
    rank.run(range(2, 3), lambda step: list(zip(range(num_operations), HABITS[name](step))))  # noqa: B905
    rank.begin(restored)
    rank.run(range(restored, 3), body)
    found = content()
    os.chdir(tempfile.mkdtemp(dir=tmp_path))
    rank.run(range(3), body)
    assert found == content()


def test_other_mistakes_still_raise_their_errors(rank):
    rank.run(range(1), lambda _: os.mkdir("old"))
    rank.run(range(5, 6), lambda _: (os.mkdir("new"), Path("file").touch()))
    rank.run(range(6, 7), lambda _: os.remove("file"))
    rank.begin(5)
    os.mkdir("new")
    os.remove("file")
    for function, path in (os.mkdir, "old"), (os.mkdir, "new"), (os.remove, "file"):
        with pytest.raises((FileExistsError, FileNotFoundError)):
            function(path)


def test_the_code_before_the_batches_may_create_its_directory_again(rank):
    os.mkdir("epoch-0")
    rank.begin(5)
    rank.is_repeating = True
    os.mkdir("epoch-0")


def test_a_file_of_a_later_step_seems_to_be_missing(rank):
    rank.run(range(7, 8), lambda step: torch.save(step, "best.pt"))
    rank.begin(5)
    assert not os.path.exists("best.pt") and not Path("best.pt").is_file()
    with pytest.raises(FileNotFoundError, match="step 7 had already written") as raised:
        torch.load("best.pt")
    assert isinstance(raised.value, ConfigError) and os.listdir() == ["best.pt"]


def test_a_mark_that_a_repeated_step_has_set_again_is_missing_after_a_further_fault(rank):
    for _ in range(3):
        assert not os.path.exists("done")
        rank.run(range(7, 8), lambda _: Path("done").touch())
        rank.begin(5)


@pytest.mark.parametrize(
    "create", [lambda path: os.mkdir(path), os.makedirs, lambda path: Path(path).mkdir()]
)
def test_a_setup_may_create_its_directory_again_but_no_older_one(rank, create):
    in_thread(lambda: os.mkdir("older"))

    def set_up() -> None:
        create("own")
        with pytest.raises(FileExistsError):
            create("own")
        with pytest.raises(FileExistsError):
            create("older")

    for step in 0, 0, 5:
        rank.begin(step, set_up)


def test_a_new_node_learns_the_directories_of_the_setup(rank, tmp_path):
    rank.begin(0, lambda: os.mkdir("own"))
    directories = rank.tracker.directories_of_set_up()
    rank.tracker.close()
    rank.tracker = FileTracker(rank, tmp_path / "new", generation=2, rank=0, local_rank=0)
    rank.tracker.begin_set_up(directories)
    os.mkdir("own")


def test_a_file_that_the_repeated_setup_has_replaced_is_refused(rank):
    def set_up() -> None:
        torch.save(-1, "best.pt")

    for _ in range(2):
        rank.begin(0, set_up)
        assert torch.load("best.pt") == -1
        rank.run(range(3, 4), lambda step: torch.save(step, "best.pt"))
    rank.begin(5, set_up)
    with pytest.raises(ConfigError, match="the repeated setup has written"):
        torch.load("best.pt")


def test_a_wrapped_function_can_be_sent_to_another_process(rank):
    assert pickle.loads(pickle.dumps(torch.save)) is torch.save


def signal_self() -> None:
    os.kill(os.getpid(), signal.SIGCONT)


def signal_if(is_due: bool) -> None:
    if is_due:
        signal_self()


def is_first(name: str) -> bool:
    return not os.path.exists(name) and Path(name).touch() is None


def kill_after_note(is_due: bool) -> None:
    Path("done").touch()
    if not os.path.exists("file"):
        with open("file", "w") as file:
            file.write("crashed" if is_due else "")
        signal_self()


def kill_if_first(is_due: bool) -> None:
    for name in ["file"]:
        if is_due and is_first(name):
            signal_self()


def raise_after_note(is_due: bool) -> None:
    if os.path.exists("file"):
        return
    Path("file").touch()
    raise KeyError


def raise_after_link(is_due: bool) -> None:
    try:
        os.symlink(".", "file")
    except FileExistsError:
        return
    raise KeyError


def kill_after_mark(is_due: bool) -> None:
    if not os.path.exists("file"):
        Path("file").touch()
    if is_due:
        signal_self()


def kill_in_helper_after_mark(is_due: bool) -> None:
    Path("file").touch()
    signal_if(is_due)


def check_after_mark(is_due: bool) -> None:
    if is_first("file") and is_due:
        raise KeyError


def fail_after_mark(is_due: bool) -> None:
    Path("file").touch()
    {}["key"]


NOTES = kill_after_note, kill_if_first, raise_after_note, raise_after_link
MARKS = kill_after_mark, kill_in_helper_after_mark, check_after_mark, fail_after_mark


@pytest.mark.parametrize("script", NOTES + MARKS)
def test_only_a_file_that_always_leads_to_a_crash_stays_visible(backed_up, capfd, script):
    """Such a script crashes only once. Any other file may be the mark of work that is undone."""
    backed_up.run(range(3, 4), lambda _: Path("flag").touch())
    backed_up.step = 5
    try:
        script(True)
    except KeyError as error:
        crash = notes.calls_of_raise(error)
        notify(lambda: backed_up.tracker.keep_note(crash))
    for begin in backed_up.begin, backed_up.begin_on_new_node:
        begin(2)
        found = [name for name in ("flag", "done", "file") if Path(name).exists()]
        assert found == ["file"] * (script in NOTES)
        assert "flag counts as missing until step 3 is repeated" in capfd.readouterr().err
    if script in NOTES:
        with pytest.raises(FileExistsError):
            Path("file").touch(exist_ok=False)
