"""The error codes of the NVIDIA driver (Xids), and what each of them means for a training job.

The meanings and immediate actions are from NVIDIA, "Xid Errors" and "Analyzing Xid Errors with the
Xid Catalog", for Ampere and newer devices. The advice is ours, and is one of three:

* *retry*: only the process has failed, and a new one may continue on the device.
* *reset*: the device must be reset before it can be trusted.
* *exclude*: somebody must look at the device before it is used again.

If the driver itself says what a device needs (`RECOVERIES` in gpu_verdicts.py), this also counts.
"""

from typing import NamedTuple

from resilient_run.health.checks import HealthVerdict


class Xid(NamedTuple):
    """One error code.

    Attributes:
        advice: "retry", "reset" or "exclude".
        verdict: what follows for the device.
    """

    code: int
    meaning: str
    advice: str
    verdict: HealthVerdict


def _retry(code: int, meaning: str) -> Xid:
    return Xid(code, meaning, "retry", HealthVerdict.WARN)


def _reset(code: int, meaning: str) -> Xid:
    return Xid(code, meaning, "reset", HealthVerdict.EXCLUDE)


def _exclude(code: int, meaning: str) -> Xid:
    return Xid(code, meaning, "exclude", HealthVerdict.EXCLUDE)


_TABLE = (
    _retry(8, "a channel made no progress"),
    _retry(11, "a command stream was invalid or damaged"),
    _retry(13, "a kernel did something illegal, such as an access out of bounds"),
    _retry(31, "a kernel touched memory that is not mapped"),
    _retry(32, "a command stream was invalid or damaged"),
    _retry(43, "the process's own work failed, and its channel was reset"),
    _retry(45, "channels were taken down because of another error, or because the process ended"),
    _reset(46, "the GPU stopped processing"),
    _reset(48, "memory held an error of two bits, which cannot be corrected"),
    _reset(61, "the GPU's microcontroller hit a breakpoint"),
    _reset(62, "the GPU's microcontroller halted"),
    _retry(63, "a bad row of memory will be replaced at the next reset"),
    _exclude(64, "a bad row of memory could not be replaced"),
    _retry(68, "the video decoder failed"),
    _retry(69, "a command was of the wrong class"),
    _reset(74, "an NVLink failed"),
    _exclude(79, "the GPU does not answer on the bus any more"),
    _retry(92, "many errors of one bit in memory, each corrected"),
    _retry(94, "memory held an error that cannot be corrected; only the process was hit"),
    _reset(95, "memory held an error that cannot be corrected and may have spread"),
    _reset(109, "switching to another process took too long"),
    _exclude(110, "the GPU reports a security fault"),
    _reset(119, "the GPU's system processor did not answer in time"),
    _reset(120, "the GPU's system processor failed"),
    _retry(121, "the link to the processor corrected errors"),
    _reset(136, "an NVLink could not be brought up"),
    _retry(137, "a peer's memory was accessed through NVLink without permission"),
    _reset(140, "memory held an error that was not recovered from"),
    _exclude(143, "the GPU could not be initialised"),
    # Blackwell devices report these codes for NVLinks instead of 74. What the first five codes
    # require depends on details that NVML does not report. For them, the recovery action that the
    # driver reports for the device decides.
    _retry(144, "an NVLink had an error (SAW)"),
    _retry(145, "an NVLink had an error (RLW)"),
    _retry(146, "an NVLink had an error (TLW)"),
    _retry(147, "an NVLink had an error (TREX)"),
    _retry(148, "an NVLink had an error (NVLPW_CTRL)"),
    _reset(149, "an NVLink had an error, or went down (NETIR)"),
    _reset(150, "the NVLinks' management failed (MSE)"),
    _retry(154, "the driver's advice on how to recover the GPU has changed"),
    _reset(155, "an NVLink's software failed"),
    _reset(156, "a part of the GPU was retired, and is replaced at the next reset"),
    _retry(157, "a part of the GPU could not be retired"),
    _reset(158, "the GPU did not answer in time, for good"),
)

XIDS = {xid.code: xid for xid in _TABLE}


def xid(code: int) -> Xid:
    """Return what the code means. An unknown code is a warning, because the fault that follows
    shows whether the device can be used."""
    return XIDS.get(code) or _retry(code, "not in our table")
