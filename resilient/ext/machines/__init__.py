"""Has the messages about broken and slow machines. The launcher's extension acts on them.
Begin to read at messages.py.
"""
