"""`cw-snapshot settings`."""


def test_each_setting_names_the_source_that_wins(run, tmp_path, monkeypatch):
    config = tmp_path / "config.yaml"
    config.write_text("threads: 3\nmax_pause: 2m\nstate_dir: /nowhere\n")
    monkeypatch.setenv("CW_SNAPSHOT_THREADS", "5")
    monkeypatch.setenv("CW_SNAPSHOT_REPOSITORY", "s3://alice:hunter2hunter2@bucket/jobs")
    done = run("settings", "--config", str(config), "--state-dir", str(tmp_path / "state"), "--json")
    found = {name: (one["value"], one["source"]) for name, one in done.json["settings"].items()}
    assert found["max_pause"] == ("120s", f"{config}:2")
    assert found["threads"] == ("5", "CW_SNAPSHOT_THREADS")
    assert found["state_dir"] == (str(tmp_path / "state"), "--state-dir")
    assert found["compression"] == ("auto", "default")
    assert found["key_file"] == (None, "default")
    assert "bucket/jobs" in done.out and "hunter2" not in done.out
