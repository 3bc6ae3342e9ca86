"""Programs that work on their own. Usage: batch.py FUNCTION"""

import multiprocessing
import sqlite3
import subprocess
import sys
import time

from steps import done, report, steps


def scikit_learn():
    from sklearn.datasets import make_regression
    from sklearn.linear_model import Ridge
    from sklearn.model_selection import cross_val_score

    x, y = make_regression(5000, 40, noise=5, random_state=1)  # over 1 MB: joblib passes it in /dev/shm
    for step in steps():
        report(step, f"{cross_val_score(Ridge(step + 1), x, y, cv=8, n_jobs=2).mean():.12f}")


def add(shared, lock, number):
    with lock:
        shared["sum"] += number


def manager():
    with multiprocessing.Manager() as server, multiprocessing.Pool(2, maxtasksperchild=40) as pool:
        shared, lock = server.dict(sum=0), server.Lock()
        for step in steps():
            pool.starmap(add, [(shared, lock, step + n) for n in range(4)])
            report(step, shared["sum"])


def sqlite():
    database = sqlite3.connect("data.db")
    database.executescript("pragma journal_mode=wal; create table t (n primary key, filler)")
    for step in steps():
        database.execute("insert into t values (?, randomblob(20000))", [step])
        if step % 7 == 0:
            database.commit()
        report(step, database.execute("select sum(n) from t").fetchone()[0])
    database.commit()
    database.close()
    database = sqlite3.connect("data.db")
    assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
    assert database.execute("select count(*) from t").fetchone() == (step + 1,)


def tmux_foreground():
    with subprocess.Popen(["tmux", "-f", "/dev/null", "-D"]):
        while subprocess.call(["tmux", "list-sessions"]):
            time.sleep(0.1)
        tmux()


def tmux():
    def ask(*words):
        return subprocess.check_output(["tmux", "-f", "/dev/null", *words], text=True)

    ask("new-session", "-d", "bash --norc")
    for step in steps():
        ask("send-keys", f"echo; echo sum-{step} $((sum += {step})) end", "Enter")
        lines = []
        while not lines:
            time.sleep(0.02)
            screen = ask("capture-pane", "-p").splitlines()
            lines = [line for line in screen if line.startswith(f"sum-{step} ") and line.endswith("end")]
        report(step, lines[0].split()[1])
    ask("kill-server")


if __name__ == "__main__":
    globals()[sys.argv[1]]()
    done()
