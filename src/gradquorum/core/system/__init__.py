"""The interface to the operating system. No other part of gradquorum checks which system it runs on.

Every module here can be imported on every system. The modules that share memory between processes work only on Linux.
They are memfd.py, growing.py, segments.py, board.py and most of pages.py.
"""
