"""Make `transformers serve` load the new version in a folder, or fail: a command for `weights follow --then`.

    pip install 'transformers[serving]'
    cw-snapshot weights follow llama.weights /dev/shm/policy --then 'python reload_transformers.py 8000' &
    transformers serve /dev/shm/policy --port 8000      # once the folder has the first version

The server loads the model in a new process, so no cache of the old version remains. Requests that are running
at that moment fail, and later requests wait for the model. The server reads the tokenizer only once: restart
the server if the tokenizer changes. Tested with transformers 5.27.
"""

import argparse
import json
import os
import sys
from contextlib import closing
from http.client import HTTPConnection, HTTPException

import transformers
from safetensors import safe_open

TIMEOUT_SECONDS = 600


def post(port, path, body):
    try:
        with closing(HTTPConnection("localhost", port, timeout=TIMEOUT_SECONDS)) as server:
            server.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
            response = server.getresponse()
            text = response.read().decode()
    except (OSError, HTTPException) as error:
        sys.exit(f"The server on port {port} did not answer {path}: {error}")
    if response.status != 200:
        sys.exit(f"The server on port {port} answered {path} with status {response.status}: {text}")
    return text


def load(port, folder):
    """Wait until the server has the model. Return whether the server had to load the model."""
    # The status is 200 even if the load fails. Only the last event tells.
    events = post(port, "/load_model", {"model": folder})
    last = json.loads(events.rpartition("\ndata: ")[2].removeprefix("data: "))
    if last["status"] != "ready":
        sys.exit(f"The server did not load {folder}: {last.get('message', last)}")
    return not last["cached"]


def check_tensors(folder):
    """Fail if the model needs a tensor that the folder lacks. The server would fill that tensor at random."""
    names = transformers.AutoConfig.from_pretrained(folder).architectures
    model_class = getattr(transformers, names[0]) if names else transformers.AutoModelForCausalLM
    without_memory = {"device_map": "meta", "use_kernels": False}
    _, report = model_class.from_pretrained(folder, **without_memory, output_loading_info=True)
    if missing := sorted(report["missing_keys"]):
        sys.exit(f"{folder} lacks {missing[0]}. Publish the whole model that config.json describes.")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("port", type=int, help="the port of the server on this machine")
    port = parser.parse_args().port
    if "CW_WEIGHTS_ID" not in os.environ:
        parser.error("give this command to `cw-snapshot weights follow --then`")
    folder = os.environ["CW_WEIGHTS_FOLDER"]
    transformers.logging.disable_progress_bar()

    check_tensors(folder)
    load(port, folder)  # /reset does not stop a load in progress, which may have opened the old version
    post(port, "/reset", {})
    if not load(port, folder):
        sys.exit("The server kept its model after /reset. Start the server without --api-server-count.")
    with safe_open(f"{folder}/model.safetensors", "pt") as file:
        if file.metadata()["cw_snapshot_id"] != os.environ["CW_WEIGHTS_ID"]:
            sys.exit(f"Another follower changed {folder} during the load. Give this server its own folder.")


if __name__ == "__main__":
    main()
