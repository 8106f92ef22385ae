import os
import signal

bind = ":8000"
workers = 2

if os.environ["RELEASE"] == "hanging":
    signal.pause()
