"""Optuna reuses ids in three levels of tables, which have foreign keys and unique constraints."""

import os

import optuna

from . import Program

optuna.logging.set_verbosity(optuna.logging.ERROR)


def objective(trial):
    rate = trial.suggest_float("rate", 0, 1)
    trial.report(rate, step=trial.suggest_int("depth", 1, 9))
    trial.set_user_attr("model", trial.study.study_name)
    return (rate - 0.3) ** 2


class App(Program):
    labels = {
        "studies": "study_name",
        "trials": "(SELECT study_name FROM studies WHERE study_id = trials.study_id), number",
    }
    # These come from `datetime.now`, which cannot be patched.
    ignored = "trials.datetime_start", "trials.datetime_complete"

    def start(self):
        self.storage = optuna.storages.RDBStorage(f"sqlite:///{os.path.abspath(self.file)}")
        for name in "forest", "network":
            self.optimize(name, trials=2).set_user_attr("data", f"{name}.csv")

    def use(self):
        self.optimize("network")
        for study in optuna.get_all_study_summaries(self.storage):
            yield study.study_name, study.n_trials, study.best_trial.params, study.user_attrs

    def stop(self):
        self.storage.engine.dispose()

    def study(self, name):
        sampler = optuna.samplers.RandomSampler(seed=sum(name.encode()) + self.now.day)
        return optuna.create_study(
            storage=self.storage, study_name=name, sampler=sampler, load_if_exists=True
        )

    def optimize(self, name, trials=1, function=objective):
        study = self.study(name)
        study.optimize(function, n_trials=trials)
        return study


def deleted_newest_study(app, mistake):
    mistake(lambda: optuna.delete_study(study_name="network", storage=app.storage))
    app.optimize("boosting")


def deleted_study_beside_a_running_one(app, mistake):
    """The study's id stays free, but the other study takes the ids of its trials."""
    mistake(lambda: optuna.delete_study(study_name="network", storage=app.storage))
    app.optimize("forest", trials=3)


def wrong_objective(app, mistake):
    mistake(lambda: app.optimize("network", trials=2, function=lambda trial: -objective(trial)))
    app.optimize("forest")


def failed_a_running_trial(app, mistake):
    study = app.study("network")
    trial = study.ask()
    mistake(lambda: study.tell(trial, state=optuna.trial.TrialState.FAIL))
    app.optimize("network")


def overwrote_attributes(app, mistake):
    @mistake
    def overwrite():
        for name in "forest", "network":
            app.study(name).set_user_attr("data", "test.csv")

    app.optimize("forest").set_user_attr("owner", "ann")


SCENARIOS = (
    deleted_newest_study,
    deleted_study_beside_a_running_one,
    wrong_objective,
    failed_a_running_trial,
    overwrote_attributes,
)
