"""The metrics and scores of every step of a run, which are stored for good and plotted."""
