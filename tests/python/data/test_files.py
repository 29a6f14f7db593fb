"""A stream that is read by its files mixes as many of them as the script does alone."""

from atoll.data.sources.files import MIXED, MOST_MIXED, by_files
from atoll.data.sources.reading import Reading


def test_the_buffers_of_a_loaders_workers_mix_as_many_files_as_one_of_their_size():
    def rows(number, epoch):
        return ({"id": 8 * number + at} for at in range(8))

    def width(workers, buffer):
        return by_files(
            rows, 99, [], Reading(workers=workers), buffer, lanes=MIXED, filters=[]
        ).width

    assert width(0, 40) == width(1, 40) < width(2, 40) == width(0, 80) < MOST_MIXED
