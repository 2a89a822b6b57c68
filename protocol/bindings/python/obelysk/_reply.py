"""Collects and decodes the response to a download, within a limit on its size."""

import json
import zlib
from collections.abc import Callable

_MAX_ERROR_BYTES = 64 << 10
_GZIP_OVERHEAD_BYTES = 256


class Reply:
    """A response, to which its reader adds the body until that ends or `is_too_large`."""

    def __init__(self, status: int, reason: str, header: Callable[[str], list[str]], max_bytes: int) -> None:
        """`header` returns all values of the header with a name."""
        self.status = status
        self.content_types = header("content-type")
        self.is_gzip = [value.lower() for value in header("content-encoding")] == ["gzip"]
        self._reason = reason
        self._max_bytes = max_bytes if status == 200 else _MAX_ERROR_BYTES
        self._announced_bytes = max((int(value) for value in header("content-length") if value.isdecimal()), default=0)
        self._received = bytearray()

    @property
    def is_too_large(self) -> bool:
        """Whether the announced or the received bytes exceed the limit."""
        # A gateway may also encode a file that this makes slightly longer.
        overhead = self._max_bytes // 1000 + _GZIP_OVERHEAD_BYTES if self.is_gzip else 0
        return max(self._announced_bytes, len(self._received)) > self._max_bytes + overhead

    def add(self, chunk: bytes | memoryview) -> None:
        """Append bytes of the body as they were sent."""
        self._received += chunk

    def body(self) -> bytearray:
        """Return the body without its encoding. The limit also bounds what a few bytes of gzip can expand to."""
        too_large = ValueError(f"larger than the limit of {self._max_bytes} bytes")
        if self.is_too_large:
            raise too_large
        if not self.is_gzip:
            return self._received
        decoder = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS)
        try:
            body = decoder.decompress(self._received, self._max_bytes + 1)
        except zlib.error as error:
            raise ValueError("its gzip encoding is damaged") from error
        if len(body) > self._max_bytes:
            raise too_large
        if not decoder.eof:
            raise ValueError("its gzip encoding is cut off")
        return bytearray(body)

    def explanation(self) -> str:
        """Return the message of an error's body, or else the reason phrase."""
        try:
            return str(json.loads(self.body())["error"]["message"])
        except (ValueError, KeyError, TypeError, RecursionError):
            return self._reason
