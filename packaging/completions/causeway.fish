# The executable completes its own commands.
function __complete_causeway
    set -lx COMP_LINE (string join ' ' -- (commandline -opc) (commandline -ct))
    causeway
end
complete -f -c causeway -a "(__complete_causeway)"
