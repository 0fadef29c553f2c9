"""A job's program that writes TensorBoard scalars without TensorBoard: `event_writer.py DIR VALUE STEP...`.

With OPEN=1 it keeps the file open, as tensorboardX does. Otherwise it behaves like PyTorch. It ends when the file $UNTIL exists.
$SHIFT is added to the times of its events.
"""

import os
import socket
import struct
import sys
import time
from pathlib import Path


def checksum(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    crc ^= 0xFFFFFFFF
    return struct.pack("<I", ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF)


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number, data):
    return bytes([number << 3 | 2]) + varint(len(data)) + data


def record(tag, step, value):
    """Returns the record of a scalar, or of an image if `value` is bytes."""
    content = field(4, field(4, value)) if isinstance(value, bytes) else struct.pack("<Bf", 21, value)
    now = time.time() + float(os.environ.get("SHIFT", 0))
    event = struct.pack("<BdB", 9, now, 16) + varint(step) + field(5, field(1, field(1, tag.encode()) + content))
    length = struct.pack("<Q", len(event))
    return length + checksum(length) + event + checksum(event)


def main(directory, value, *steps):
    suffix = "" if os.environ.get("OPEN") else f".{os.getpid()}.0"
    Path(directory).mkdir(parents=True, exist_ok=True)
    with Path(directory, f"events.out.tfevents.{int(time.time())}.{socket.gethostname()}{suffix}").open("wb", buffering=0) as file:
        for step in steps:
            file.write(record(os.environ.get("TAG", "loss"), int(step), float(value)))
        if suffix:
            file.close()
        while not os.path.exists(os.environ.get("UNTIL", "/")):
            time.sleep(0.1)


if __name__ == "__main__":
    main(*sys.argv[1:])
