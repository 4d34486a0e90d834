"""Records the exit codes of commands and the shape of their JSON output."""

import json
import re
import shlex
from subprocess import CompletedProcess

from dev_cluster import DevCluster, wait_for
from json_shapes import Json, example_facts

# Fields that are null or not, depending on timing. The OpenAPI document has their types.
TIMING_DEPENDENT = re.compile(r"(latency_p\d+_us|silent_ms)`: ")


class Recorder:
    """Runs commands against a cluster, and collects facts about their results."""

    def __init__(self, cluster: DevCluster) -> None:
        self.cluster = cluster
        self.facts: set[str] = set()
        self.transcript: list[str] = []

    def __call__(self, command: str, arguments: str = "", case: str = "", stdin: str = "") -> Json:
        """Runs a command with `--output json`, and returns the list of the values that it prints.

        The facts name the command and the case, but not the arguments, which may therefore change.
        """
        result = self.unrecorded(command, f"--output json {arguments}", stdin)
        owner = self._record_exit(command, case, result)
        values = []
        for line in result.stdout.splitlines():
            try:
                values.append(json.loads(line))
            except json.JSONDecodeError:
                self.facts.add(f"{owner}: requires handling of output that is not JSON")
        facts = (fact for value in values for fact in example_facts(f"{owner} output", value))
        self.facts.update(fact for fact in facts if not TIMING_DEPENDENT.search(fact))
        return values

    def once_shown(self, text: str, command: str, arguments: str = "", case: str = "") -> Json:
        """Records a command that only reads, as soon as its output contains `text`."""
        wait_for(
            f"{text} in `{command}`", lambda: text in json.dumps(self.peek(command, arguments))
        )
        return self(command, arguments, case)

    def exit_code(self, command: str, arguments: str = "", case: str = "") -> str:
        """Records only the exit code of a command, and returns its standard output."""
        result = self.unrecorded(command, arguments)
        self._record_exit(command, case, result)
        return result.stdout.strip()

    def peek(self, command: str, arguments: str = "") -> Json:
        """Returns the values that a command prints, but records no facts."""
        output = self.unrecorded(command, f"--output json {arguments}").stdout
        return [json.loads(line) for line in output.splitlines()]

    def unrecorded(self, command: str, arguments: str, stdin: str = "") -> CompletedProcess[str]:
        """Runs a command, but records no facts."""
        words = [*full_name(command).split(), *shlex.split(arguments)]
        result = self.cluster.run(words, stdin)
        self.transcript.append(
            f"$ {shlex.join(words)}\n{result.stdout}{result.stderr}[exit code {result.returncode}]"
        )
        return result

    def _record_exit(self, command: str, case: str, result: CompletedProcess[str]) -> str:
        owner = f"`{full_name(command)}` ({case or 'usual case'})"
        self.facts |= {owner, f"{owner}: exits with {result.returncode}"}
        return owner


def full_name(command: str) -> str:
    """Adds the name of the main program, unless the command starts with a program."""
    return command if command.startswith("heliograph") else f"heliograph {command}"
