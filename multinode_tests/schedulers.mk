# Gets the programs of Slurm and Kubernetes for their tests. The Makefile in the root includes this file.

# $(call unpack,PACKAGES) unpacks packages, and the libraries that the machine lacks, into the directory
# of the target. An installation would add users to the machine, and start services.
APT    := DEBIAN_FRONTEND=noninteractive apt-get -qq --no-install-recommends -o APT::Sandbox::User=root
unpack  = mkdir -p $(@D)/packages/partial && \
  $(APT) -o Dir::Cache::archives=$(abspath $(@D))/packages install --download-only --reinstall $(1) >/dev/null && \
  for package in $(@D)/packages/*.deb; do dpkg --extract $$package $(@D) || exit 1; done && rm -r $(@D)/packages

# An interrupted set-up may have left half of the directory, or an installation of iproute2 or crun
# that apt-get refuses to continue.
START_AFRESH = rm -rf $(@D) && DEBIAN_FRONTEND=noninteractive dpkg --configure --pending && $(APT) update

# The daemons of Slurm behave according to their names, to which Debian adds a suffix.
.venv-slurm/.programs:
	$(START_AFRESH)
	{ command -v ip || $(APT) install iproute2; } >/dev/null
	$(call unpack,slurmctld slurmd slurm-client slurm-wlm-basic-plugins munge)
	for daemon in $(@D)/usr/sbin/*-wlm; do [ ! -e $$daemon ] || mv $$daemon $${daemon%-wlm}; done
	@touch $@

.venv-kubernetes/.programs:
	@command -v micromamba >/dev/null || { echo 'Install micromamba, which gets Kubernetes from conda-forge.'; exit 1; }
	$(START_AFRESH)
	micromamba create --quiet --yes --prefix $(abspath $(@D)) --override-channels --channel conda-forge \
	  kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34 coredns etcd
	$(APT) install crun iproute2 openssl >/dev/null
	$(call unpack,containerd containernetworking-plugins crun)
	@touch $@
