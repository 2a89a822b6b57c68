"""The ways in which a verification can end without a valid proof."""


class BadRegistration(Exception):
    """The registration does not parse, so there is nothing to check the proof against."""


class BadCheckpoint(Exception):
    """One of the caller's checkpoints does not parse."""


class BadKeyList(Exception):
    """The caller's key list does not parse, or is for another model."""


class NeedsCheckpoint(Exception):
    """The proof continues the checkpoint with this id, which the caller did not give. The proof may be false."""


class Unsupported(Exception):
    """The input is outside the specification's scope. This says nothing about the proof's validity."""


class Rejected(Exception):
    """The proof is not valid."""


def require(condition: bool, failure: str) -> None:
    if not condition:
        raise Rejected(failure)
