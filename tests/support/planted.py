"""Plants a user's files whose names resemble raftkv's own, to show that raftkv neither changes nor deletes them."""

import os
import stat

TEXT = "the user's own work\n"
INDEX_AND_TERM = f"{7:016x}-{2:016x}"

IN_DATA_DIR = (
    *("notes.txt", "lost+found/#12", "log.watermark.bak", "log.reached-007", "store.bak", "growth-samples.csv"),
    *("log/app.log", "log/old/000003.log", "log/LOG.txt", "state-1/README", "state-1/notes.log", "state-1/a/CURRENT"),
    *("state-2024/report.txt", "state-2024/q1/000003.log", "state-007/CURRENT", "state-of-2024/CURRENT", "state-9"),
    *("state-3.tmp/draft", "state-0.tmp/mine", "state-00.tmp/mine", "state-000.tmp/mine", "state-0000.tmp/mine"),
    *("snapshots/before-upgrade.backup", "snapshots/mine.snap", "snapshots/mine.tmp", "snapshots/daily/1.backup"),
    *(f"snapshots/{INDEX_AND_TERM}.snap.bak", "incoming/mail.part", "incoming/mail.list", "incoming/orders/1.csv"),
    *("comparing/a.txt", "uncut-state/a.txt", "evidence-2024-12/photo.jpg", "evidence-for-audit/differs"),
    *("evidence-1.pdf", "preserved-recipes/differs", "preserved-recipes/state-1/CURRENT", "replaced-parts/list.txt"),
    *("damaged/goods.txt", "recovered-from/disk2/a.txt", "log.reached-5/a.txt", "raftkv-restoring-old_data/a.txt"),
)
"""None of these has a name that a node needs."""

IN_CLUSTER_DIR = (
    *("README.md", "cluster.toml", "cluster-notes.sock", "cluster.json.bak", "supervisor.log.1", "n9/node.log"),
    *("code/notes.txt", "code/shop/app.py", "code/shop/.git/HEAD", "code/raftkv/__main__.py", "code/1.2.0/app.py"),
    *("code/new-features/app.py", "code/new-checkout/raftkv/pyproject.toml", "code/new-launcher/__main__.py"),
    *(
        "code/new-packages/raftkv/notes/todo.txt",
        "code/new-projects/raftkv/notes.txt",
        "code/1.0-abcdef123456/__main__.py",
    ),
    *("code/1.2.0-0123456789ab/app.py", "cluster-tls/mine.pem", "n1/notes.txt", "n1/node.log.1", "n1/old/node.log"),
    *(f"n1/data/{name}" for name in IN_DATA_DIR),
)


class Planted:
    """Creates files that everybody may read, and remembers them with their folders."""

    def __init__(self, root, *names):
        self.root, self._facts = root, {}
        self.add(*names)

    def add(self, *names):
        for name in names:
            self._make_parents(self.root / name)
            (self.root / name).write_text(TEXT)
            (self.root / name).chmod(0o644)
            self._remember(self.root / name)

    def link(self, name, target):
        self._make_parents(self.root / name)
        (self.root / name).symlink_to(target)
        self._remember(self.root / name)

    def _make_parents(self, path):
        for folder in reversed(path.parents):
            if not folder.exists():
                folder.mkdir()
                folder.chmod(0o755)
            if folder.is_relative_to(self.root):
                self._remember(folder)

    def _remember(self, path):
        self._facts.setdefault(path, _facts_of(path))

    def assert_intact(self):
        """Assert that every planted file and folder still has its mode and its content."""
        assert {path: _facts_of(path) for path in self._facts} == self._facts

    def others(self):
        """Return all that is in the directory besides the planted files."""
        return sorted(str(path.relative_to(self.root)) for path in self.root.rglob("*") if path not in self._facts)

    def assert_alone(self):
        """Assert that the planted files are intact, and that the directory contains nothing else."""
        self.assert_intact()
        assert self.others() == []


def _facts_of(path):
    if not os.path.lexists(path):
        return None
    content = path.readlink() if path.is_symlink() else path.read_bytes() if path.is_file() else None
    return stat.filemode(path.lstat().st_mode), content


def leave(root, *names):
    """Create empty files that stand for what an interrupted raftkv has left."""
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()
    return [root / name for name in names]
