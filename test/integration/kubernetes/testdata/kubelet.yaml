apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
volumePluginDir: /run/flex
failCgroupV1: false

authentication:
  anonymous: {enabled: true}
  webhook: {enabled: false}
authorization: {mode: AlwaysAllow}

clusterDomain: cluster.local
clusterDNS: [10.44.0.1]
resolvConf: ""

# These leave the host alone.
protectKernelDefaults: true
makeIPTablesUtilChains: false
oomScoreAdj: 0

# How full the host's disk is must not decide the test.
evictionHard: {nodefs.available: 1Mi}
imageGCHighThresholdPercent: 100
