"""Users of a test cluster."""

from drigs_testing import Client


def log_in(cluster, name, *flags):
    """Adds a user, and returns a client that has only the saved login."""
    user = cluster.enter_context(Client())
    user.cwd = cluster.cwd / name
    user.cwd.mkdir(exist_ok=True)
    user.env = {**cluster.base_env, "HOME": str(user.cwd), "USER": "laptop"}
    user.config = user.cwd / ".config/drigs/config.yaml"
    user.line = cluster.drigs("user", "create", name, *flags).stdout
    user.run("sh", "-c", user.line)
    return user
