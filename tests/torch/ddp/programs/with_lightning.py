"""A Lightning program. Lightning starts the second rank itself."""

import common
import lightning
import torch


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.classifier = common.Classifier()

    def training_step(self, batch):
        return self.classifier(**batch)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


lightning.seed_everything(0)
model = Classifier()
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=common.NUM_RANKS,
    strategy="ddp",
    max_epochs=1,
    gradient_clip_val=0.1,
    logger=False,
    enable_progress_bar=False,
)
trainer.fit(model, torch.utils.data.DataLoader(common.EXAMPLES, common.BATCH_SIZE))
common.save(model)
