"""Imitates Mountpoint for S3 in each directory that is called "mount": nothing can be renamed or
linked there. Importing it with the variable MOUNTED_BUCKET turns it on, which is for --preload."""

import errno
import os


def imitate(set_attribute=setattr) -> None:
    def refusing(function):
        def call(source, target, **options):
            if "mount" in os.path.abspath(target).split(os.sep):
                raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS), os.fspath(source))
            return function(source, target, **options)

        return call

    for name in ("rename", "replace", "link"):
        set_attribute(os, name, refusing(getattr(os, name)))


if os.environ.get("MOUNTED_BUCKET"):
    imitate()
