"""``dsm run --hosts``: starts managers and workers over ssh."""
