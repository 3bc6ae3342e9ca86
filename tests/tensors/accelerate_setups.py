"""The cases of survey/test_accelerate_setups.py. See checkpoint_cases.py.

Each set-up runs undisturbed. It is then killed in its second epoch and resumed: once with accelerate's own
checkpoint, and once with ours.
"""

import copy
import sys
from functools import partial

# transformers imports torchvision wherever it finds it, and the survey's is built for torch with CUDA.
sys.modules["torchvision"] = None
sys.modules["deepspeed"] = None  # accelerate would import it in each fork

# ruff: noqa: E402
import checkpoint_cases
import peft
import torch
from accelerate_cases import LanguageLoop, Loop, Net, Samples, Stream, Tokens, results
from checkpoint_cases import NAME, REPOSITORY, refused
from diffusers.training_utils import EMAModel
from resumes import die, killed, logged
from transformers import GPT2Config, GPT2LMHeadModel

from cw_snapshot.torch.accelerate import RepositoryCheckpointer

SAVED = 4
"""The batches of the second epoch before the save. The kill comes one batch later."""
PROMPT = {"task_type": "CAUSAL_LM", "num_virtual_tokens": 3}


def outcome(loop):
    """Return all losses, and the weights. Of the ranks' losses and buffers, both ways save only rank 0's."""
    if not loop.accelerator.is_main_process:
        return None
    tensors = [*loop.model.state_dict().values(), *getattr(loop, "other_weights", list)()]
    return [loop.average.state["losses"], [tensor.tolist() for tensor in tensors]]


def undisturbed(make):
    loop = make()
    loop.run_without_checkpoints(2)
    return outcome(loop)


def train_and_die(loop, epochs, save):
    for epoch, batches in epochs:
        for count, batch in enumerate(batches, 1):
            loop.train(batch)
            if (epoch, count) == (1, SAVED):
                save()
            if (epoch, count) == (1, SAVED + 1):
                loop.accelerator.wait_for_everyone()
                die()


def with_accelerate(make, resumes):
    loop = make()
    accelerator = loop.accelerator
    if not resumes:
        save = partial(accelerator.save_state, "stock", safe_serialization=False)
        train_and_die(loop, enumerate([loop.loader] * 2), save)
    accelerator.load_state("stock")
    loop.loader.set_epoch(1)
    is_stateful = accelerator.use_stateful_dataloader
    for batch in loop.loader if is_stateful else accelerator.skip_first_batches(loop.loader, SAVED):
        loop.train(batch)
    return outcome(loop)


def with_ours(make, resumes):
    loop = make()
    checkpoints = RepositoryCheckpointer(loop.accelerator, REPOSITORY, NAME)
    epochs = checkpoints.epochs(loop.loader, 2)
    if not resumes:
        train_and_die(loop, epochs, lambda: (checkpoints.save_state(), checkpoints.wait()))
    assert checkpoints.step
    for _, batches in epochs:
        for batch in batches:
            loop.train(batch)
    return outcome(loop)


def resumed(way, make, ranks=1):
    with killed():
        results(partial(way, make, resumes=False), ranks)
    return results(partial(way, make, resumes=True), ranks)


def compare(kind=Loop, ranks=1, stock_is_exact=True, **options):
    """Demand that ours is exact and silent. The defaults are those with which accelerate's own is exact."""
    defaults = {
        "model": partial(Net, dropout=0),
        "data": partial(Samples, 24, 0),
        "use_seedable_sampler": True,
    }
    make = partial(kind, **defaults | options)
    expected = results(partial(undisturbed, make), ranks)
    with logged() as warnings:
        assert resumed(with_ours, make, ranks) == expected
    assert not warnings, warnings
    assert (resumed(with_accelerate, make, ranks) == expected) == stock_is_exact


def gpt():
    sizes = {"vocab_size": 31, "n_positions": 16, "n_embd": 12, "n_layer": 1, "n_head": 2}
    return GPT2LMHeadModel(GPT2Config(resid_pdrop=0, embd_pdrop=0, attn_pdrop=0, **sizes))


def compare_peft(config, kind=LanguageLoop):
    compare(kind, model=lambda: peft.get_peft_model(gpt(), copy.deepcopy(config)), data=Tokens)


def net_with_lora():
    return peft.get_peft_model(Net(dropout=0), peft.LoraConfig(r=2, target_modules=["0"]))


def slow_case_default_shuffling_with_dropout_and_augmentation():
    compare(model=Net, data=Samples, use_seedable_sampler=False, stock_is_exact=False)


def slow_case_data_seed_and_accumulation():
    compare(data_seed=5, accumulate=4)


def slow_case_stateful_loader():
    compare(use_stateful_dataloader=True, loader={"shuffle": False})


def slow_case_dispatched_stream():
    compare(data=Stream, dispatch_batches=True, stock_is_exact=False)


def slow_case_split_batches_on_two_ranks():
    compare(ranks=2, split_batches=True, loader={"batch_size": 4})


def slow_case_batches_of_several_sizes():
    batches = [list(range(start, start + 2 + start % 2)) for start in range(0, 21, 3)]
    compare(loader={"batch_sampler": batches, "batch_size": 1, "shuffle": False})


class Averaging(Loop):
    def __init__(self, **options):
        super().__init__(**options)
        self.ema = EMAModel(self.model.parameters())
        self.accelerator.register_save_state_pre_hook(self.save)
        self.accelerator.register_load_state_pre_hook(self.load)

    def save(self, models, weights, folder):
        if self.accelerator.is_main_process:
            torch.save([self.ema.state_dict(), weights.pop()], f"{folder}/both.pt")

    def load(self, models, folder):
        average, weights = torch.load(f"{folder}/both.pt")
        self.ema.load_state_dict(average)
        models.pop().load_state_dict(weights)

    def train(self, batch):
        self.ema.step(self.model.parameters())
        return super().train(batch)

    def other_weights(self):
        return self.ema.shadow_params


def slow_case_diffusers_average_in_hooks_on_two_ranks():
    compare(Averaging, ranks=2)


def slow_case_hooks_that_save_only_the_adapter():
    def make(**options):
        def save(models, weights, folder):
            weights.clear()
            models[0].save_pretrained(f"{folder}/adapter")

        def load(models, folder):
            models.pop().load_adapter(f"{folder}/adapter", "default", is_trainable=True)

        loop = LanguageLoop(**options)
        loop.accelerator.register_save_state_pre_hook(save)
        loop.accelerator.register_load_state_pre_hook(load)
        return loop

    compare_peft(peft.LoraConfig(r=2), make)


def slow_case_p_tuning_with_an_lstm():
    compare_peft(
        peft.PromptEncoderConfig(encoder_reparameterization_type="LSTM", encoder_hidden_size=4, **PROMPT)
    )


def slow_case_prefix_tuning_with_a_projection():
    compare_peft(peft.PrefixTuningConfig(prefix_projection=True, encoder_hidden_size=4, **PROMPT))


def slow_case_ia3():
    compare_peft(peft.IA3Config())


def slow_case_vera_without_its_projection():
    compare_peft(peft.VeraConfig(r=4, save_projection=False))


def slow_case_vb_lora_with_only_its_top_weights():
    compare_peft(peft.VBLoRAConfig(r=2, num_vectors=6, vector_length=4, save_only_topk_weights=True))


def slow_case_dora_with_biases_and_modules_to_save():
    compare_peft(peft.LoraConfig(r=2, use_dora=True, bias="all", modules_to_save=["ln_f"]))


def slow_case_lora_that_is_merged_and_unmerged():
    class Merging(LanguageLoop):
        def train(self, batch):
            self.model.merge_adapter()
            self.model.unmerge_adapter()
            return super().train(batch)

    compare_peft(peft.LoraConfig(r=2), Merging)


def slow_case_lora_over_batch_norm_as_a_second_model():
    class TwoModels(Loop):
        def __init__(self, **options):
            super().__init__(**options)
            self.second = self.accelerator.prepare(net_with_lora())
            self.second_optimizer = self.accelerator.prepare(torch.optim.Adam(self.second.parameters()))

        def train(self, batch):
            line = super().train(batch)
            self.accelerator.backward(self.second(batch))
            self.second_optimizer.step()
            self.second_optimizer.zero_grad()
            return line

        def other_weights(self):
            return self.second.state_dict().values()

    compare(TwoModels)


def slow_case_a_base_model_that_each_start_makes_anew():
    """Here ours is worse, since it leaves the frozen weights out, and says so."""
    make = partial(Loop, model=net_with_lora, data=partial(Samples, 24, 0), loader={"shuffle": False})
    for way in (with_accelerate, with_ours):
        with killed():
            results(partial(way, make, resumes=False))
    other = partial(make, seed=1)
    assert results(partial(with_accelerate, other, resumes=True)) == results(partial(undisturbed, make))
    with refused("other-base-model", "0.base_layer.weight"):
        with_ours(other, resumes=True)
    assert RepositoryCheckpointer(other().accelerator, REPOSITORY, NAME).load_state(accept_other_base=True)


if __name__ == "__main__":
    checkpoint_cases.main()
