# NixOS module for a BenchFS node. Example for a metrics-only node:
#
#   imports = [ ./nixos.nix ];
#   services.benchfs = {
#     enable = true;
#     package = benchfs; # for example, built with pkgs.buildGoModule
#     settings.metrics = { web_addr = "0.0.0.0:9181"; web_config = "/etc/benchfs/web.yml"; retention = "400d"; };
#   };
{ config, lib, pkgs, ... }:
let
  cfg = config.services.benchfs;
  toml = pkgs.formats.toml { };
  file = toml.generate "benchfs.toml" cfg.settings;
in
{
  options.services.benchfs = {
    enable = lib.mkEnableOption "a BenchFS node";
    package = lib.mkOption {
      type = lib.types.package;
      description = "Package that provides bin/benchfsd.";
    };
    settings = lib.mkOption {
      type = toml.type;
      default = { };
      description = "Contents of benchfs.toml. See benchfs.toml.example for all keys.";
    };
    environmentFile = lib.mkOption {
      type = lib.types.nullOr lib.types.path;
      default = null;
      description = "Environment file for secrets that must stay out of the Nix store, such as AWS_SECRET_ACCESS_KEY.";
    };
  };

  config = lib.mkIf cfg.enable {
    environment.systemPackages = [ cfg.package ];
    systemd.services.benchfsd = {
      description = "BenchFS node";
      wantedBy = [ "multi-user.target" ];
      wants = [ "network-online.target" ];
      after = [ "network-online.target" ];
      serviceConfig = {
        Type = "notify";
        ExecStart = "${cfg.package}/bin/benchfsd ${file}";
        DynamicUser = true;
        StateDirectory = "benchfs";
        StateDirectoryMode = "0700";
        Restart = "on-failure";
        RestartPreventExitStatus = "2 3";
        TimeoutStartSec = "10min";
        TimeoutStopSec = 15;
        WatchdogSec = 30;
        LimitNOFILE = 1048576;
        LimitMEMLOCK = "infinity";
      } // lib.optionalAttrs (cfg.environmentFile != null) { EnvironmentFile = cfg.environmentFile; };
    };
  };
}
