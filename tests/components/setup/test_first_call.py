"""The values of the train function's first call reach each later one."""

import torch.distributed as dist

from resilient.core.setup.first_call import FirstCall


def test_a_new_node_takes_the_seed_of_a_rank_that_has_the_state():
    store, new, old = dist.HashStore(), FirstCall(), FirstCall()
    new.seed = 1
    old.load_state_dict({"world_size": 2, "seed": 7, "optimizer.lr": "0.1"})
    for rank in new, old:
        rank.offer_seed(store)
    for rank in new, old:
        rank.fetch_seed(store)
    assert new.seed == old.seed == 7
