"""A run of MLflow outlasts the faults of its job."""

import importlib.util

import pytest

SCRIPT = """
import mlflow, torch, resilient

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(torch.ones(16, 1), 1)
    if job.rank == 0:
        mlflow.start_run()
        mlflow.log_param("rate", 0.1)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        for x in loader:
            if job.rank == 0:
                mlflow.log_metric("loss", 1.0, step=job.step)
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    if job.rank == 0:
        mlflow.end_run()
        for run in mlflow.search_runs(output_format="list"):
            history = mlflow.MlflowClient().get_metric_history(run.info.run_id, "loss")
            print(run.info.status, len({value.step for value in history}))

main()
"""


@pytest.mark.slow
@pytest.mark.cpu_only
@pytest.mark.skipif(not importlib.util.find_spec("mlflow"), reason="MLflow is not installed")
def test_a_survivor_and_a_replacement_continue_the_run_of_mlflow(launcher, tmp_path):
    env = {
        "MLFLOW_TRACKING_URI": (tmp_path / "runs").as_uri(),
        "MLFLOW_ALLOW_FILE_STORE": "true",
        "MLFLOW_DISABLE_TELEMETRY": "true",
    }
    kills = "--inject=kill:rank=1,step=2", "--inject=kill:rank=0,step=5"
    options = "--standalone", "--nproc-per-node=2", "--spares=0", *kills
    run = launcher(*options, launcher.script(SCRIPT), env=env)
    assert (run.wait(), run.stdout) == (0, "FINISHED 8\n"), run.stderr
    assert len(run.effects("PublishPlan")) == 3, run.stderr
