#!/usr/bin/env bash
# 32 T4 GPUs: 4 nodes with 8 workers each. From the folder that holds slurm/:
#   sbatch -A PROJECT slurm/32xT4.sh config/data/rscd.toml config/train/decent_resnet50.toml --set train.precision=fp32 [--set KEY=VALUE ...]
#SBATCH --job-name=rscd-32xT4
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=8
#SBATCH --gpus-per-node=T4:8
#SBATCH --cpus-per-task=4
#SBATCH --switches=1@00:30:00
#SBATCH --time=24:00:00
#SBATCH --signal=USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.log
launch=slurm/launch.sh # or, where that is not here, the one beside this script: Slurm knows its path
[[ -x $launch ]] || launch=$(scontrol show job "$SLURM_JOB_ID" | sed -n 's#^ *Command=\(.*\)/[^/]*\.sh.*#\1/launch.sh#p' | head -n 1)
exec "${launch:?is not in $PWD; submit from the folder that holds slurm/}" "$@"
