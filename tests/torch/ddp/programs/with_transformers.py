"""One rank of transformers' `Trainer`, which wraps the model through accelerate."""

import common
import transformers

transformers.set_seed(0)
config = transformers.BertConfig(
    vocab_size=common.NUM_ROWS,
    hidden_size=common.WIDTH,
    num_hidden_layers=1,
    num_attention_heads=1,
    intermediate_size=8,
)
arguments = transformers.TrainingArguments(
    "checkpoints",
    num_train_epochs=1,
    per_device_train_batch_size=common.BATCH_SIZE,
    learning_rate=0.01,
    use_cpu=True,
    ddp_backend="gloo",
    report_to=[],
    disable_tqdm=True,
)
model = transformers.BertForSequenceClassification(config)
transformers.Trainer(model, arguments, train_dataset=common.EXAMPLES).train()
common.save(model)
