"""The command line. Each command `NAME` is the file `NAME_cmd.py`; start at `main.py`, which lists them. A
long command has parts beside it, such as `NAME_output.py`.

`base/` has what commands share, `manual/` completion and man pages, `status_page/` the HTML page. `entry`,
`shipped`, `user_service` and `policy_page` are programs that are started by their module path. Only the
Python API imports this package, which is internal: the public API is what `cw_snapshot` itself exports.
"""
