"""Each delivered form, installed as its users do: make test-delivery."""
