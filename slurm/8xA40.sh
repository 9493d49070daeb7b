#!/usr/bin/env bash
# 8 A40 GPUs: 2 nodes with 4 workers each. From the folder that holds slurm/:
#   sbatch -A PROJECT slurm/8xA40.sh config/data/rscd.toml config/train/decent_resnet50.toml [--set KEY=VALUE ...]
#SBATCH --job-name=rscd-8xA40
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --gpus-per-node=A40:4
#SBATCH --cpus-per-task=8
#SBATCH --switches=1@00:30:00
#SBATCH --time=24:00:00
#SBATCH --signal=USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.log
launch=slurm/launch.sh # or, where that is not here, the one beside this script: Slurm knows its path
[[ -x $launch ]] || launch=$(scontrol show job "$SLURM_JOB_ID" | sed -n 's#^ *Command=\(.*\)/[^/]*\.sh.*#\1/launch.sh#p' | head -n 1)
exec "${launch:?is not in $PWD; submit from the folder that holds slurm/}" "$@"
