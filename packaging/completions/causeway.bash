# The executable completes its own commands.
complete -C causeway causeway
