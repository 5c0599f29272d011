"""Tells `resilient-run --notice` whether a preemption or maintenance is about to end this machine.

    resilient-run --notice "python examples/spot/notice.py aws" train.py

It prints the remaining seconds and exits with 0 if there is a notice, and exits with 1 if there is
none. Exit code 2 means that the metadata service has not answered as expected.
"""

import argparse
import json
import sys
import time
from datetime import datetime
from email.utils import parsedate_to_datetime
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener


def read(url, headers, method="GET"):
    request = Request(url, headers=headers, method=method)
    with build_opener(ProxyHandler({})).open(request, timeout=5) as response:
        return response.read().decode()


def seconds_until(date):
    return parsedate_to_datetime(date).timestamp() - time.time()


def aws(url):
    """Read the instance action and the scheduled events, with a token of IMDSv2."""
    token = read(f"{url}/latest/api/token", {"X-aws-ec2-metadata-token-ttl-seconds": "60"}, "PUT")

    def get(path):
        try:
            return json.loads(read(f"{url}/latest/{path}", {"X-aws-ec2-metadata-token": token}))
        except HTTPError as error:
            if error.code == 404:  # nothing is planned
                return None
            raise

    if action := get("meta-data/spot/instance-action"):
        return datetime.fromisoformat(action["time"]).timestamp() - time.time()
    kinds = "instance-stop", "instance-retirement", "instance-reboot", "system-reboot"
    events = get("meta-data/events/maintenance/scheduled") or []
    ending = [event for event in events if event["State"] == "active" and event["Code"] in kinds]
    return min((seconds_until(event["NotBefore"]) for event in ending), default=None)


def gcp(url):
    """Read two flags, which have no deadline. A preemption takes up to 30 s, and begins at once
    unless the machine has a notice duration. Maintenance is announced at least 60 s ahead."""
    instance, headers = f"{url}/computeMetadata/v1/instance", {"Metadata-Flavor": "Google"}
    if read(f"{instance}/preempted", headers).strip() == "TRUE":
        return 30
    # A machine survives a live migration, but one with GPUs cannot migrate.
    event = read(f"{instance}/maintenance-event", headers).strip()
    return 60 if event == "TERMINATE_ON_HOST_MAINTENANCE" else None


def azure(url):
    """Read the scheduled events. They include those of other machines in the same scale set."""
    headers = {"Metadata": "true"}
    found = json.loads(read(f"{url}/metadata/scheduledevents?api-version=2020-07-01", headers))
    kinds = "Preempt", "Terminate", "Reboot", "Redeploy"  # a machine survives a Freeze
    events = [event for event in found["Events"] if event["EventType"] in kinds]
    if not events:
        return None
    name = read(f"{url}/metadata/instance/compute/name?api-version=2021-02-01&format=text", headers)
    times = [event["NotBefore"] for event in events if name in event["Resources"]]
    # An event that has begun has no time any more.
    return min((seconds_until(text) if text else 0 for text in times), default=None)


CLOUDS = {
    "aws": (aws, "http://169.254.169.254"),
    "gcp": (gcp, "http://metadata.google.internal"),
    "azure": (azure, "http://169.254.169.254"),
}

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("cloud", choices=CLOUDS)
    parser.add_argument("--url", help="the metadata service, if it is not at its usual address")
    args = parser.parse_args()
    ask, usual_url = CLOUDS[args.cloud]
    try:
        left_s = ask(usual_url if args.url is None else args.url)
    except Exception as error:  # an uncaught one would exit with 1, which means "no notice"
        parser.exit(2, f"the metadata service cannot be read: {error!r}\n")
    if left_s is None:
        sys.exit(1)
    print(max(int(left_s), 0))
