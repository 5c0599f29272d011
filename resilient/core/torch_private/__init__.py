"""Everything that uses private names of torch. Begin to read at names.py.

torch may change a private name in any release. So the other packages import public names only, and
a test enforces this. The tests in tests/components/torch_private state what torch must do for each
function of this package. Run them first with a new release of torch. names.py lists the names, so
that each job can check them at its start. An extension has the private names that only it needs in
its own torch_private.py.
"""
