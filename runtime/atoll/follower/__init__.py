"""Follows a job's model from a machine that does not train (docs/train/export.md).

in_memory   `atoll.follow`, which loads each version into a model
folder      replaces the model in a folder by each version, for `atoll follow`
versions    asks for the next version, and says when there is none
choosing    which publishers' offers make a version (pure)
download    fetches one parcel from all publishers that have it
part        one shard's part of the model, and what a parcel does to it

`atoll.storage.publisher` is the members' side.
"""
