"""Records a store with its keys file and the state of its software TPM: record.py ARCHIVE.

NATS_SERVER_BIN is a released server with the feature `tpm`, and PYTHONPATH names tests/rig.
"""

import json
import sys
import tarfile

from checks import Checks


def main() -> None:
    case = Checks()
    case.setUp()
    try:
        case.store_message()
        case.assert_encrypted()
        assert json.loads(case.keys_file.read_text())["version"] == 1
        case.tpm.reboot()
        case.assert_has_message()
        case.tpm.run("tpm2_shutdown", "--clear")
        case.tpm.stop()
        with tarfile.open(sys.argv[1], "w:gz") as tar:
            tar.add(case.tpm.state, "tpm")
            for name in ("keys", "store"):
                tar.add(case.dir / name, name)
    finally:
        case.doCleanups()


if __name__ == "__main__":
    main()
