from atoll.control.pb import control_pb2 as pb
from atoll.follower.choosing import choose, has_gone_back, holders_of


def publisher(island, round_, *, shard=0, shards=1, training=1, is_whole=False, wish=7):
    digest = f"{training} {round_} {shard} {is_whole}"
    offer = pb.Offer(wish=wish, round=round_, is_whole=is_whole, manifest_digest=digest)
    own = {"island": island, "shard": shard, "shards": shards, "training": training}
    return pb.Publisher(id=f"{island}{shard}".encode(), offers=[offer], **own)


def chosen(*publishers, unlinked=()):
    choice = choose(publishers, 7, {one.id for one in publishers} - set(unlinked))
    return choice and (choice.training, choice.round, choice.is_version)


def test_a_patch_goes_before_a_whole_model_and_a_later_round_before_an_earlier():
    assert chosen(publisher("a", 5), publisher("b", 6)) == (1, 6, True)
    assert chosen(publisher("a", 5), publisher("b", 6, is_whole=True)) == (1, 5, True)
    assert chosen(publisher("a", 9), publisher("b", 1, training=2)) == (1, 9, True)


def test_only_answers_to_the_wish_count_and_only_from_linked_publishers():
    assert chosen(publisher("a", 5, wish=6)) is None
    assert chosen(publisher("a", 5), publisher("b", 6), unlinked=[b"b0"]) == (1, 5, True)
    both = publisher("a", 5), publisher("b", 5), publisher("c", 6)
    assert holders_of(both[0].offers[0], both, {b"a0", b"b0", b"c0"}) == {b"a0", b"b0"}


def test_a_version_is_one_round_of_all_shards_of_one_island():
    a0, a1 = publisher("a", 5, shards=2), publisher("a", 6, shard=1, shards=2)
    b0, b1 = publisher("b", 5, shards=2), publisher("b", 5, shard=1, shards=2)
    assert chosen(a0, b1) is None
    assert chosen(a0, a1) == (1, 6, False)
    assert chosen(a0, a1, b0, b1) == (1, 5, True)


def test_a_job_has_gone_back_if_it_is_behind_or_has_had_another_rollback():
    def is_undone(round_, *publishers):
        publishers = [pb.Publisher(training=1, **one) for one in publishers]
        return has_gone_back(
            pb.FollowNews(training=1, round=round_, publishers=publishers), 1, 9, 5
        )

    assert not is_undone(8, {"rollback": 5})
    assert is_undone(7, {"rollback": 5})
    assert is_undone(9, {"rollback": 6})
    assert is_undone(8, {"last_round": 8})
    assert not is_undone(8, {"last_round": 9})
    assert not is_undone(8, {"last_round": 3}, {})
    assert not is_undone(3)
